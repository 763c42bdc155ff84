"""The chart, and the cluster in it."""

import json
import os
import re
from pathlib import Path

import node
from node import cairn, claim, get, inside, items, pod, ready, run, settled, until, usable


def commands_of_manual():
    """There is no engine here that could build the image, so test.sh has made it."""
    blocks = re.findall(r"```sh\n(.*?)```", Path("docs/kubernetes.md").read_text(), re.DOTALL)
    return [block for block in blocks if "docker build" not in block]


def manual():
    said = run("set -e\n" + "".join(commands_of_manual()))
    assert said.endswith("hello from two\nhello from one"), said
    until("no join token is left", lambda: "-join" not in run("kubectl -n cairn get secrets"))


def disk_of(server):
    volume = get(f"-n cairn pvc data-cairn-{server}")["spec"]["volumeName"]
    return Path(get(f"pv {volume}")["spec"]["local"]["path"])


def empty_master():
    """Master 0 founds nothing on an empty volume, with the administrator's Secret and without it. Once removed, it joins."""
    volume, admin = usable(claim("data")), node.credential("cairn-admin")
    disk = disk_of("master-0")
    run('kubectl -n cairn patch statefulset cairn-master -p \'{"spec": {"ordinals": {"start": 1}, "replicas": 2}}\'')
    settled("master", 2)
    run(f"rm -r {disk}/master")
    run('kubectl -n cairn patch statefulset cairn-master -p \'{"spec": {"ordinals": {"start": 0}, "replicas": 3}}\'')
    for has_secret in [True, False]:
        if not has_secret:
            # Nor is the silence of the others a sign that there is no cluster.
            run("kubectl -n cairn scale statefulset cairn-master --replicas 1")
            run("kubectl -n cairn delete pod cairn-master-1 cairn-master-2 --now --ignore-not-found")
            until("the others have ended", lambda: len(node.pods_of("master")) == 1)
            run("kubectl -n cairn delete secret cairn-admin && kubectl -n cairn delete pod cairn-master-0")
        until(
            "master 0 waits",
            lambda: "no join token" in node.attempt("kubectl -n cairn logs cairn-master-0 -c prepare").stdout,
        )
        assert not list((disk / "master").iterdir()) and bool(get("-n cairn secret cairn-admin")) == has_secret
        assert not get("-n cairn secret cairn-master-join")
    run("kubectl -n cairn scale statefulset cairn-master --replicas 3")
    until("the others are back", lambda: sum(map(node.is_ready, node.pods_of("master"))) == 2)
    node.store_credential("cairn-admin", admin)
    cairn("admin master remove 1")
    settled("master", 3)
    assert volume in run(node.on_master(f"cairn ls {node.ROOT}", 0))


def careful_stop():
    """A chunkserver does not stop while chunks lack replicas. One that has lost its disk joins as a new one."""
    run(node.on_master("cairn put - /careful"), "data")
    run("kubectl -n cairn scale statefulset cairn-chunkserver --replicas 2")
    settled("chunkserver", 2)
    run(f"rm -r {disk_of('chunkserver-2')}/chunkserver")
    until(
        "replicas are missing",
        lambda: json.loads(node.attempt(node.on_master("cairn --json admin status")).stdout)["degraded"],
    )
    [uid] = [item["metadata"]["uid"] for item in node.pods_of("chunkserver") if item["metadata"]["name"].endswith("-1")]
    run("kubectl -n cairn delete pod cairn-chunkserver-1 --wait=false")
    until("its hook waits", lambda: node.log_has("cairn-chunkserver-1", "the cluster cannot spare"))
    node.fails("kubectl -n cairn wait --for delete pod/cairn-chunkserver-1 --timeout 5s", "timed out")
    run("kubectl -n cairn scale statefulset cairn-chunkserver --replicas 3")
    settled("chunkserver", 3)
    assert get("-n cairn pod cairn-chunkserver-1")["metadata"]["uid"] != uid
    cairn("admin repair --wait")
    assert cairn("get /careful -") == "data"


def scheduled_backup():
    """The job of the chart saves the metadata on a claim, and the masters learn of it."""
    target = Path(os.environ["KUBECONFIG"]).parent / "backups"
    run(f"install -d -o 65532 {target}")
    space = {"storageClassName": "", "accessModes": ["ReadWriteOnce"]}
    size = {"storage": "1Gi"}
    node.create("PersistentVolume", "backups", spec={**space, "capacity": size, "hostPath": {"path": str(target)}})
    claimed = {**space, "volumeName": "backups", "resources": {"requests": size}}
    node.create("PersistentVolumeClaim", "backups", metadata={"namespace": "cairn"}, spec=claimed)
    upgrade = f"helm upgrade cairn {node.CHART} -n cairn --reuse-values --set backup.claim="
    run(upgrade + "backups")
    run("kubectl -n cairn create job now --from cronjob/cairn-backup")
    run("kubectl -n cairn wait --for condition=Complete job/now --timeout 120s")
    assert len(list(target.glob("cairn-*"))) == 1
    assert "scheduled every 24 h" in cairn("admin status")
    run(upgrade)
    run("kubectl -n cairn delete pvc/backups pv/backups")
    cairn("admin backup --end-schedule")


def refused_values():
    """A value that cannot be changed is refused with its procedure, and the release stays as it is."""
    upgrade = f"helm upgrade cairn {node.CHART} -n cairn --reuse-values --set servers.master.settings=#,"
    before = run("helm history cairn -n cairn")
    for value, why in [
        ("servers.master.count=1", "Remove masters"),
        ("servers.master.size=20Gi", "Grow the disks"),
        ("servers.chunkserver.size=1Ti", "Grow the disks"),
        ("servers.chunkserver.size=1Gi", "cannot shrink"),
        ("node.nodeSelector.pool=mistyped", "would end the mounts on 1 nodes"),
        ("servers.storageClass=other", "--cascade=orphan"),
        ("servers.clusterDomain=other", "keep it"),
        ("existingSecret=other", "would remove the servers"),
        ("driverName=other", "existing volumes name their driver"),
        ("storageClass.reclaimPolicy=Retain", "kubectl delete storageclass cairn"),
        ("storageClass.parameters.replication=2", "kubectl delete storageclass cairn"),
    ]:
        node.fails(upgrade + value, why)
    assert run("helm history cairn -n cairn") == before
    same = "servers.master.size=10240Mi,node.onDelete=true,node.priorityClassName=,monitoring.annotations=true"
    same += ",servers.chunkserver.seccompProfile.type=RuntimeDefault,servers.master.nodeSelector.disk=ssd"
    same += r",'node.nodeSelector.kubernetes\.io/hostname=one'"
    manifests = run(f"{upgrade}{same} --dry-run=server")
    for text in ["OnDelete", 'priorityClassName: ""', "prometheus.io/scrape", '"disk":"ssd"']:
        assert text in manifests, text
    assert "Unconfined" not in manifests.split("MANIFEST:")[1]
    run(f"helm template cairn {node.CHART} --set image.repository=cairn,image.tag=new | grep 'image: .cairn:new'")


def without_cluster():
    """An installation whose Secret is missing fails, and its claims say why."""
    settings = "image=$IMAGE,existingSecret=missing,driverName=other.csi,storageClass.name=other"
    install = f"helm install other {node.CHART} -n other --create-namespace --wait --timeout 20s --set {settings}"
    node.fails(install, "other-controller")
    claim("nowhere", of="other")
    node.event("pvc/nowhere", "Secret missing does not exist")
    run("helm uninstall other -n other --wait && kubectl delete namespace other")


def reinstall():
    usable(claim("data"))
    pod("before", "data", script="echo kept > /data/file; exec sleep inf")
    ready("before")
    until("the file is written", lambda: node.attempt(inside("before", "cat /data/file")).stdout == "kept\n")
    run("kubectl delete pod before")
    until("the volume is unstaged", lambda: not node.mounts())
    run("helm uninstall cairn -n cairn --wait")
    until("the pods are gone", lambda: not items("-n cairn pods"))
    run(commands_of_manual()[0].split("\n", 1)[1])
    pod("after", "data")
    ready("after")
    assert run(inside("after", "cat /data/file")) == "kept"


def rights():
    """The controller has used each right of its roles, and no other. This needs most other checks before it."""
    used = set()
    for line in (Path(os.environ["KUBECONFIG"]).parent / "log/audit").read_text().splitlines():
        entry = json.loads(line)
        if entry["user"]["username"] == "system:serviceaccount:cairn:cairn-controller":
            target = entry["objectRef"]
            used.add(("/".join(filter(None, [target["resource"], target.get("subresource")])), entry["verb"]))
    rules = get("-n cairn role cairn-controller")["rules"] + get("clusterrole cairn:cairn-controller")["rules"]
    granted = {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}
    assert granted == {(resource, verb) for resource, verb in used if not resource.startswith("volumesnapshot")}, (
        granted ^ used
    )
