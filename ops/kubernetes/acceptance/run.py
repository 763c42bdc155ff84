"""Runs the checks on the nodes that test.sh has started. The first one installs the chart."""

import os
import sys
import time

import calls
import continuity
import controller
import installation
import procedures
import volumes
from node import attempt, clean_up

CHECKS = [
    installation.manual,
    volumes.pods,
    volumes.quota,
    volumes.refusals,
    volumes.credentials,
    volumes.existing_directory,
    volumes.clone,
    volumes.failed_clone,
    volumes.modes_and_topology,
    calls.node_calls,
    calls.snapshot_calls,
    continuity.driver_restarts,
    continuity.driver_crashes,
    continuity.node_away,
    continuity.hold_gives_up,
    continuity.upgrade,
    continuity.pinned_mount,
    continuity.both_crash,
    continuity.servers_at_once,
    continuity.masters_down,
    controller.crashes,
    controller.retain,
    controller.restored,
    controller.deleted_at_once,
    controller.lost_secrets,
    controller.two_installations,
    controller.rotation,
    controller.silent_api_server,
    installation.scheduled_backup,
    installation.refused_values,
    installation.without_cluster,
    installation.empty_master,
    installation.careful_stop,
    installation.reinstall,
    installation.rights,
]
SHORT = "manual pods quota refusals credentials clone node_calls driver_restarts driver_crashes crashes retain restored"
SHORT += " modes_and_topology scheduled_backup refused_values"
# Each of these leaves the release as the next one expects it.
THREE = [
    procedures.from_released_chart,
    procedures.one_node_at_a_time,
    procedures.drained_and_mistyped,
    procedures.grow_disks,
    procedures.replace_disks,
    procedures.monitor_and_serve_s3,
    procedures.back_up_and_restore,
    procedures.remove_masters,
]
THREE_SHORT = "from_released_chart one_node_at_a_time drained_and_mistyped"


def show_state():
    print(attempt("kubectl get pods --all-namespaces; kubectl get pvc").stdout)
    print(
        attempt(
            "kubectl get events --sort-by lastTimestamp --all-namespaces --field-selector type=Warning | tail -n 8 | cut -c -400"
        ).stdout
    )
    for role in ["master", "node", "hold", "controller"]:
        print(attempt(f"kubectl -n cairn logs -l app.kubernetes.io/name=cairn-{role} --tail 10").stdout)


def main(names):
    is_three = names[:1] == ["three"]
    checks, short, names = (THREE, THREE_SHORT, names[1:]) if is_three else (CHECKS, SHORT, names)
    known = {check.__name__: check for check in checks}
    names = short.split() if names == ["short"] else names or list(known)
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"there is no check {unknown[0]}; name some of: {' '.join(known)}")
    os.environ["IMAGE"] = "localhost/cairn-csi:test"
    first = checks[0].__name__
    if first not in names and attempt("helm status cairn -n cairn").returncode:
        names = [first, *names]
    for name in names:
        began = time.monotonic()
        try:
            known[name]()
            clean_up()
        except Exception:
            show_state()
            print(f"FAILED {name}", flush=True)
            raise
        print(f"ok {name} {time.monotonic() - began:.0f} s", flush=True)
    print("all is well")


main(sys.argv[1:])
