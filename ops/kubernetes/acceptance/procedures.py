"""Three nodes with a master and a chunkserver each. The procedures are run from the commands of their page."""

import json
import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path

import node
from continuity import Programs
from node import attempt, cairn, claim, get, inside, pod, pods_of, ready, run, settled, until, usable

ROLES = {"node": 3, "hold": 3, "master": 3, "chunkserver": 3, "controller": 1}
# The values file of the first installation.
VALUES = """
servers:
  chunkserver:
    size: 2Gi
    settings: |
      segment_bytes = "32MiB"
      log_segment_bytes = "8MiB"
storageClass:
  parameters: {trash: "off"}
"""
# The commands of the page save their files here.
HOME = Path(tempfile.mkdtemp(dir=Path(os.environ["KUBECONFIG"]).parent))
(HOME / "ops").symlink_to(Path("ops").resolve())


def blocks(heading):
    sections = re.split(r"^#+ ", Path("docs/kubernetes-operate.md").read_text(), flags=re.MULTILINE)
    [section] = [section for section in sections if section.startswith(heading + "\n")]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def script(heading, numbers, **variables):
    """The page's functions, and the blocks with these numbers of one section."""
    settings = "".join(f"{name}={shlex.quote(str(value))}\n" for name, value in variables.items())
    commands = blocks("Operate on Kubernetes") + [blocks(heading)[number] for number in numbers]
    return f"set -eo pipefail; cd {HOME}\n{settings}{''.join(commands)}"


def follow(heading, *numbers, **variables):
    return run(script(heading, numbers or range(len(blocks(heading))), **variables))


def start(heading, *numbers, **variables):
    return subprocess.Popen(
        ["bash", "-c", "exec > /dev/null; " + script(heading, numbers, **variables)], process_group=0
    )


def on(name):
    return {"nodeSelector": {"kubernetes.io/hostname": name}}


def node_of(name):
    return get(f"-n cairn pod {name}")["spec"]["nodeName"]


def all_is_well(image=None):
    def is_replaced(role):
        return all(item["spec"]["containers"][0]["image"] == image for item in pods_of(role))

    for role, count in ROLES.items():
        until(f"{role} has the image", lambda role=role: image is None or is_replaced(role))
        settled(role, count)
    until("no maintenance is left", lambda: not cairn("--json admin maintenance"))
    cairn("admin repair --wait")


def keep_file(name):
    """Returns a function that checks, in a new pod, that a volume still has its data."""
    usable(claim(name))
    pod("filler", name)
    ready("filler")
    digest = run(inside("filler", "head -c 5000000 /dev/urandom > /data/file; sync /data/file; md5sum /data/file"))
    run("kubectl delete pod filler")

    def check():
        pod("checker", name)
        ready("checker")
        assert run(inside("checker", "md5sum /data/file; echo more > /data/more; sync /data/more")) == digest
        run("kubectl delete pod checker")

    return check


def from_released_chart():
    """The chart of build 17fd450 is upgraded under load, with the same values file. Its volumes keep working as they did."""
    (HOME / "values.yaml").write_text(VALUES)
    options = f"-n cairn --values {HOME}/values.yaml --wait"
    run(f"helm install cairn ops/kubernetes/acceptance/released-chart.tgz --create-namespace {options}")
    assert len({node_of(f"cairn-master-{number}") for number in range(3)}) == 3
    programs = [Programs("first", modes=["ReadWriteOnce"], **on("one")), Programs("second", **on("two"))]
    run(f"helm upgrade cairn {node.CHART} {options} --dry-run=server --reuse-values")
    run(f"helm upgrade cairn {node.CHART} {options} --timeout 10m --set image=$IMAGE")
    all_is_well(os.environ["IMAGE"])
    pod("later", "first", **on("one"))
    ready("later")
    for each in programs:
        each.finish()


def one_node_at_a_time():
    """A ReadWriteOnce volume passes to another node only when the pods of the first are gone. Locks hold across nodes."""
    usable(claim("once", accessModes=["ReadWriteOnce"]))
    pod("first", "once", script="echo first > /data/file; exec sleep inf", **on("one"))
    ready("first")
    pod("second", "once", **on("two"))
    node.event("pod/second", "node one has it")
    pod("neighbour", "once", **on("one"))
    ready("neighbour")
    run("kubectl delete pod first")
    pod("third", "once", **on("three"))
    node.event("pod/third", "node one has it")
    assert get("pod second")["status"]["phase"] == "Pending"
    run("kubectl delete pod third neighbour")
    ready("second")
    assert run(inside("second", "cat /data/file")) == "first"


def drained_and_mistyped():
    """While the node of master 0 is drained, an upgrade to an image that does not exist stops no further master."""
    drained, chunkserver_node = node_of("cairn-master-0"), node_of("cairn-chunkserver-2")
    programs = Programs(**on(node_of("cairn-master-1")))
    follow("Drain a node", 0, NODE=drained)
    assert len(cairn("--json admin maintenance").splitlines()) == 2, "its master and its chunkserver have announced it"
    programs.go_on()
    node.fails(
        f"kubectl drain {node_of('cairn-master-2')} --ignore-daemonsets --delete-emptydir-data --force "
        "--pod-selector app.kubernetes.io/name=cairn-master --dry-run=server --timeout 2s",
        "disruption budget",
    )

    run(f"helm upgrade cairn {node.CHART} -n cairn --reuse-values --set image=localhost/cairn-csi:mistyped")
    until("master 2 waits", lambda: node.log_has("cairn-master-2", "the masters would have no majority"))
    if drained != chunkserver_node:
        until("chunkserver 2 waits", lambda: node.log_has("cairn-chunkserver-2", "the cluster cannot spare"))
    node.fails("kubectl -n cairn wait --for delete pod/cairn-master-2 --timeout 35s", "timed out")
    programs.go_on()

    upgrade = start("Upgrade", 0, IMAGE=os.environ["IMAGE"])
    until("the image is corrected", lambda: "mistyped" not in str(get("-n cairn statefulsets")["items"]))
    follow("Drain a node", 1, NODE=drained)
    assert upgrade.wait(timeout=2 * node.PATIENCE) == 0
    all_is_well(os.environ["IMAGE"])
    programs.finish()


def stores():
    return [json.loads(line) for line in cairn("--json admin servers").splitlines()]


def grow_disks():
    programs = Programs()
    assert {store["capacity"] <= 2 << 30 for store in stores()} == {True}
    follow("Grow the disks", SIZE="4Gi")
    all_is_well()
    until("the stores are larger", lambda: all(2 << 30 < store["capacity"] <= 4 << 30 for store in stores()))
    programs.finish()


def master_ids():
    """By the names of their pods."""
    masters = json.loads(cairn("--json admin status").splitlines()[0])["masters"]
    return {master["addr"].split(".")[0]: master["id"] for master in masters}


def replace_disks():
    check, programs = keep_file("kept"), Programs()
    [old] = [store["server"] for store in stores() if store["host"] == "cairn-chunkserver-1"]
    follow("Replace a disk", 0, 1, POD="cairn-chunkserver-1", SERVER=f"cs{old}")
    assert len(stores()) == 3 and old not in [store["server"] for store in stores()]
    old = master_ids()["cairn-master-0"]
    follow("Replace a disk", 0, 2, POD="cairn-master-0", ID=old)
    assert len(master_ids()) == 3 and old not in master_ids().values()
    all_is_well()
    programs.finish()
    check()
    cairn("admin audit")


def curl_of_object() -> str:
    """A command that gets an object through the Service of the gateways."""
    address = get("-n cairn service cairn-s3")["spec"]["clusterIP"]
    curl = f'. {HOME}/data.env; curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" '
    return curl + f"-H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://{address}:9000/data/object"


def monitor_and_serve_s3():
    """The Prometheus Operator is not at hand, so this does what that would with the PodMonitor."""
    follow("Serve S3")
    curl = curl_of_object()
    until("the Service answers", lambda: attempt(f"{curl} -X PUT --data-binary stored").returncode == 0)
    assert run(curl) == cairn("get /objects/data/object -") == "stored"

    for kind in ["PodMonitor", "PrometheusRule"]:
        node.define(kind, "Namespaced", "monitoring.coreos.com")
    follow("Monitor", 0)
    assert "CairnNoLeader" in str(get("-n cairn prometheusrule cairn")["spec"]["groups"][0]["rules"])
    monitor, pages = get("-n cairn podmonitor cairn")["spec"], []
    selector = ",".join(f"{name}={value}" for name, value in monitor["selector"]["matchLabels"].items())
    for item in node.items(f"-n cairn pods -l {selector}"):
        ports = {port["name"]: port["containerPort"] for port in item["spec"]["containers"][0]["ports"]}
        port = ports[monitor["podMetricsEndpoints"][0]["port"]]
        pages.append(run(f"curl -fsS http://{item['status']['podIP']}:{port}/metrics"))
    for metric, count in [
        ("cairn_master_leader", 3),
        ("cairn_store_", 3),
        ("cairn_csi_ready 1", 1),
        ("cairn_s3_ready 1", 2),
    ]:
        assert sum(f"\n{metric}" in page for page in pages) == count, metric

    forwarding = start("Monitor", 1)
    until("the dashboard is forwarded", lambda: "<html" in attempt("curl -fsS http://localhost:7200/events").stdout)
    os.killpg(forwarding.pid, 15)
    forwarding.wait()
    follow("Monitor", 2, PASSWORD="open sesame")
    all_is_well()
    page = f"http://{get('-n cairn service cairn-dashboard')['spec']['clusterIP']}:7200/"
    until("the dashboard answers", lambda: "<html" in attempt(f"curl -fsS --user 'any:open sesame' {page}").stdout)
    node.fails(f"curl -fsS {page}", "401")


def back_up_and_restore():
    check = keep_file("kept")
    follow("Back up the masters")
    follow("Restore the masters")
    check()
    all_is_well()
    assert master_ids()["cairn-master-0"] == 100 and len(master_ids()) == 3
    usable(claim("new"))


def remove_masters():
    check, ids = keep_file("kept"), master_ids()
    follow("Remove masters", COUNT=1, IDS=f"{ids['cairn-master-2']} {ids['cairn-master-1']}")
    settled("master", 1)
    assert list(master_ids()) == ["cairn-master-0"]
    check()
    # The masters have restarted, so the gateways need the certificate that the restore has put into their Secret.
    if attempt("kubectl -n cairn get service cairn-s3").returncode == 0:
        run("kubectl -n cairn wait --for condition=Ready pod -l app.kubernetes.io/name=cairn-s3 --timeout 180s")
        until("the gateways refuse the key, which no backup has", lambda: "403" in attempt(curl_of_object()).stderr)
