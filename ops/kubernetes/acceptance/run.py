"""Runs the checks on the node that test.sh has started. The first one installs the chart, as the manual says."""

import os
import sys
import time

import calls
import continuity
import controller
import installation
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
    calls.node_calls,
    calls.snapshot_calls,
    continuity.driver_restarts,
    continuity.driver_crashes,
    continuity.node_away,
    continuity.hold_gives_up,
    continuity.upgrade,
    continuity.both_crash,
    continuity.servers_at_once,
    continuity.masters_down,
    controller.crashes,
    controller.retain,
    controller.restored,
    controller.lost_secrets,
    controller.two_installations,
    controller.rotation,
    installation.empty_master,
    installation.careful_stop,
    installation.reinstall,
    installation.rights,
]
SHORT = "manual pods quota refusals credentials clone node_calls driver_restarts driver_crashes crashes retain restored"


def show_state():
    print(attempt("kubectl get pods --all-namespaces; kubectl get pvc").stdout)
    print(
        attempt(
            "kubectl get events --sort-by lastTimestamp --all-namespaces --field-selector type=Warning | tail -n 8 | cut -c -400"
        ).stdout
    )
    for role in ["node", "hold", "controller"]:
        print(attempt(f"kubectl -n cairn logs -l app.kubernetes.io/name=cairn-{role} --tail 10").stdout)


def main(names):
    known = {check.__name__: check for check in CHECKS}
    names = SHORT.split() if names == ["short"] else names or list(known)
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"there is no check {unknown[0]}; name some of: {' '.join(known)}")
    os.environ["IMAGE"] = "localhost/cairn-csi:test"
    if "manual" not in names and attempt("helm status cairn -n cairn").returncode:
        names = ["manual", *names]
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
