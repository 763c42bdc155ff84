"""What pods see of their volumes."""

import re
import shlex
from pathlib import Path

import node
from node import cairn, claim, event, fails, get, inside, pod, ready, run, storage_class, until, usable

METRICS = "kubectl get --raw /api/v1/nodes/one/proxy/metrics"
# Makes files of all kinds, with attributes that a careless copy loses.
TREE = """cd /data; mkdir -p a/b; head -c 3000000 /dev/urandom > a/large; echo text > a/b/small; ln a/b/small linked
ln -s a/large symlink; mkfifo pipe; echo last | dd of=sparse bs=1M seek=9 2> /dev/null; touch "$(printf 'odd\\n name')"
chown 7:8 a/large; chown -h 9:9 symlink; chmod 4711 a/large; chown 5:6 a/b .; chmod 2750 a/b; chmod 1775 .
setfattr -n user.note -v hello a/large a/b .; touch -d '2001-02-03 04:05:06' a/b/small a; sync a/large a/b/small sparse"""
DESCRIBE = """cd /data; find . | sort | while read -r name; do [ ! -e "$name" ] || stat -c '%N %F %a %u:%g %h %Y' "$name"; done
find . -type f -exec md5sum {} + | sort; getfattr -d . a/b a/large; test linked -ef a/b/small"""


def controller_exports(*lines):
    page = f"curl -fsS http://{node.pods_of('controller')[0]['status']['podIP']}:7200/metrics"
    until(f"the controller exports {lines}", lambda: set(lines) <= set(run(page).splitlines()))


def pods():
    """Read-only mounts, subPath, fsGroup and locks."""
    usable(claim("data"))
    user = {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}
    pod("writer", "data", securityContext=user)
    pod("reader", "data", source={"persistentVolumeClaim": {"claimName": "data", "readOnly": True}})
    ready("writer", "reader")
    pod("part", "data", mount={"subPath": "sub"}, securityContext={**user, "fsGroup": 3000})
    ready("part")
    run(inside("writer", "echo one > /data/file") + " && " + inside("part", "echo two > /data/file"))
    assert run(
        inside("reader", "cat /data/file /data/sub/file; stat -c '%a %g' /data; stat -c %u:%g /data/file")
    ).split("\n") == ["one", "two", "2777 2000", "1000:2000"]
    fails(inside("reader", "touch /data/new"), "Read-only file system")
    [target] = [point for point in node.mounts() if get("pod reader")["metadata"]["uid"] in point]
    fails(f"touch {target}/new", "Read-only file system")
    assert all(flag in run(inside("writer", "grep ' /data ' /proc/mounts")) for flag in ["nosuid", "nodev"])
    assert run(f"cat /sys/class/bdi/$(mountpoint -d {target})/read_ahead_kb") != "128"

    script = "cd /data; exec 3> lock; flock 3; (echo 'create table t(a); begin exclusive;'; echo '.shell touch held'; sleep inf) | sqlite3 db"
    pod("holder", "data", script=script, securityContext=user)
    until("the locks are held", lambda: node.attempt(inside("writer", "test -e /data/held")).returncode == 0)
    fails(inside("writer", "flock --verbose -n /data/lock true"), "failed to get lock")
    fails(inside("writer", "sqlite3 /data/db 'select * from t'"), "locked")
    run("kubectl delete pod holder")
    run(inside("writer", "flock /data/lock sqlite3 /data/db 'select * from t'"))


def quota():
    """The quota, its growth, statistics, and the deletion of a claim."""
    storage_class("few", parameters={"replication": "2", "entries": "50", "mode": "0770"})
    volume = usable(claim("data", "20Mi", "few"))
    pod("writer", "data")
    ready("writer")

    def size():
        return int(run(inside("writer", "df -Pk /data")).split()[-5]) // 1024

    assert size() == 20 and run(inside("writer", "stat -c %a /data")) == "770"
    assert re.search(r"replication\D+2", cairn(f"admin policy {node.ROOT}/{volume}"))
    fails(inside("writer", "dd if=/dev/zero of=/data/file bs=1M count=30 conv=fsync"), "quota exceeded")
    node.patch("pvc data", {"spec": {"resources": {"requests": {"storage": "60Mi"}}}})
    until("the claim has grown", lambda: get("pvc data")["status"]["capacity"]["storage"] == "60Mi")
    assert get("pvc data")["status"]["allocatedResources"] == {"storage": "60Mi"}
    event("pvc/data", "has 60Mi now")
    assert not get("pvc data")["status"].get("conditions")
    until("the pod sees that", lambda: size() == 60)
    run(inside("writer", "dd if=/dev/zero of=/data/file bs=1M count=30 conv=fsync"))
    fails(inside("writer", "for n in $(seq 60); do echo > /data/$n; done"), "quota exceeded")

    def statistics():
        page = run(METRICS)
        return [
            round(float(value) / 2**20)
            for value in re.findall(r'kubelet_volume_stats_(?:capacity|used)_bytes.*"data"} (.*)', page)
        ]

    controller_exports("cairn_csi_volumes 1", "cairn_csi_failing_tasks 0")
    until("the kubelet has statistics", lambda: statistics() == [60, 30])
    until("they have inodes", lambda: re.search(r'stats_inodes{.*"data"} 50$', run(METRICS), re.MULTILINE))
    run("kubectl delete pod/writer pvc/data")
    until("the volume is gone", lambda: not get(f"pv {volume}"))
    assert (
        not node.exists(f"{node.ROOT}/{volume}") and not node.clients(volume) and not get(f"-n cairn secret {volume}")
    )
    assert volume in cairn("undelete")


def refusals():
    """What is wrong is named in an event, and nothing is made."""
    before = cairn(f"du {node.ROOT}")
    wrong = [
        ({"parameters": {"replicas": "2"}}, {}, 'parameter "replicas" is unknown'),
        ({"parameters": {"label": "a; rm -r /"}}, {}, "parameter label"),
        ({"mountOptions": ["noexec,log=/etc/passwd"]}, {}, 'mount option "log=/etc/passwd"'),
        ({}, {"volumeMode": "Block"}, "volumeMode Block"),
        ({}, {"dataSource": {"kind": "PersistentVolumeClaim", "name": "../cairn"}}, 'the source "../cairn"'),
    ]
    # The library cannot parse this claim, which must not keep the others from being seen.
    managed = {"manager": "m", "operation": "Update", "apiVersion": "v1", "time": "9999-12-31T23:59:59Z"}
    managed |= {"fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:labels": {"f:a": {}}}}}
    claim("odd", of="none")
    node.patch("pvc odd", {"metadata": {"managedFields": [managed]}})
    assert "9999-12-31" in run("kubectl get pvc odd -o json --show-managed-fields")
    for number, (fields, spec, _) in enumerate(wrong):
        storage_class(f"wrong{number}", **fields)
        claim(f"wrong{number}", of=f"wrong{number}", **spec)
    pod("inline", None, source={"csi": {"driver": "cairn.csi"}})
    for number, (_, _, text) in enumerate(wrong):
        event(f"pvc/wrong{number}", text)
    event("pod/inline", "not supported by driver")
    controller_exports("cairn_csi_ready 1", "cairn_csi_volumes 0", f"cairn_csi_failing_tasks {len(wrong)}")
    assert cairn(f"du {node.ROOT}") == before


def credentials():
    """A credential opens only its own volume. A removed one keeps pods from starting, until it is replaced."""
    own, other = usable(claim("own")), usable(claim("other"))
    run(node.on_master(f"cairn put - {node.ROOT}/{other}/file"), "secret")
    inode = get(f"pv {other}")["spec"]["csi"]["volumeHandle"].split("-")[1]
    as_own = "umask 077; cat > own.toml; cairn --cluster own.toml "
    run(node.on_master(as_own + "ls"), node.credential(own))
    for command, why in [
        (f"get {node.ROOT}/{other}/file -", "does not allow"),
        (f"get @{inode}/file -", "no file has this id"),
        (f"ls {node.ROOT}", "does not allow"),
        ("admin client list", "is no administrator"),
    ]:
        fails(node.on_master(as_own + command), why, node.credential(own))
    pod("first", "own")
    ready("first")
    fails(inside("first", f"cat /data/../{other}/file"), "No such file")

    for volume in [own, other]:
        cairn("admin client remove " + node.clients(volume)[0])
    pod("second", "own")
    pod("third", "other", script="echo local > /data/local; exec sleep inf")
    event("pod/second", "credential was removed")
    event("pod/third", "the credential file is not valid any more")
    assert {get(f"pod {name}")["status"]["phase"] for name in ["second", "third"]} == {"Pending"}
    uid = get("pod third")["metadata"]["uid"]
    assert not run(f"find /var/lib/kubelet/pods/{uid} -name local") and len(node.mounts()) == 2
    run(f"kubectl -n cairn delete secret {other}")
    ready("third")
    assert run(inside("third", "cat /data/file")) == "secret"

    # The useless mount does not stall an upgrade.
    [old] = [item["metadata"]["uid"] for item in node.pods_of("node")]
    run("kubectl -n cairn rollout restart daemonset/cairn-node")
    until(
        "a new pod is ready",
        lambda: [item for item in node.pods_of("node") if node.is_ready(item) and item["metadata"]["uid"] != old],
    )
    node.clean_up()
    node.settled("node")


def existing_directory():
    """The static volume of the manual. It is not deleted, even with the policy Delete."""
    run(node.on_master("cairn mkdir /home; cairn put - /home/file"), "existing")
    node.store_credential("home", node.add_client("home", "--path /home"))
    [text] = re.findall(r"```yaml\n(.*?)```", Path("docs/kubernetes.md").read_text(), re.DOTALL)
    run("kubectl create -f -", text)
    node.patch(
        "pv home", {"metadata": {"labels": {"check": "yes"}}, "spec": {"persistentVolumeReclaimPolicy": "Delete"}}
    )
    claim("home", of="")
    pod("user", "home")
    ready("user")
    assert run(inside("user", "cat /data/file")) == "existing"
    node.clean_up()
    assert cairn("get /home/file -") == "existing"
    run(node.on_master("cairn admin client remove home; cairn rm -r /home") + " && kubectl -n cairn delete secret home")


def failed_clone():
    """A path of over 4,096 bytes cannot be copied. The event says so, and the attempts leave nothing in the trash."""
    usable(claim("source"))
    pod("source", "source")
    ready("source")
    run(
        inside(
            "source",
            "cd /data; n=$(printf %0200d 0); mkdir $n; for _ in $(seq 25); do mkdir up; mv $n up; mv up $n; done",
        )
    )
    volume = claim("copy", dataSource={"kind": "PersistentVolumeClaim", "name": "source"})
    event("pvc/copy", "the name or path is not allowed")
    run("kubectl delete pvc copy")
    until("nothing is left", lambda: "clone-" not in cairn("snapshot list"))
    assert volume not in cairn("undelete")


def clone():
    storage_class("behind", mountOptions=["write_behind"])
    usable(claim("source"))
    pod("source", "source")
    ready("source")
    run(inside("source", TREE))
    volume = usable(claim("copy", of="behind", dataSource={"kind": "PersistentVolumeClaim", "name": "source"}))
    claim("small", "1Mi", dataSource={"kind": "PersistentVolumeClaim", "name": "source"})
    pod("copy", "copy")
    ready("copy")
    described = run(inside("source", DESCRIBE))
    assert "4711 7:8" in described and described.count("hello") == 3, described
    assert run(inside("copy", DESCRIBE)) == described, (run(inside("copy", DESCRIBE)), described)
    event("pvc/small", "request at least that")
    assert "clone-" not in cairn("snapshot list")

    # What write-behind has not sent when the pod ends is saved all the same.
    run(
        inside(
            "copy", "echo changed > /data/linked; mkdir /data/new; for n in $(seq 200); do echo $n > /data/new/$n; done"
        )
    )
    run("kubectl delete pod copy --now")
    until("its worker has ended", lambda: len(node.processes("cairn", "mount")) == 1)
    assert cairn("get " + shlex.quote(f"{node.ROOT}/{volume}/new/200") + " -") == "200"
    assert run(inside("source", DESCRIBE)) == described


def modes_and_topology():
    """A claim is writable if any of its modes is. A class of another driver's form works, and limits the nodes."""
    zone = [{"matchLabelExpressions": [{"key": "zone", "values": ["east"]}]}]
    storage_class("east", parameters={"csi.storage.k8s.io/fstype": "ext4"}, allowedTopologies=zone)
    usable(claim("data", of="east", accessModes=["ReadOnlyMany", "ReadWriteMany"]))
    pod("user", "data")
    event("pod/user", "node affinity")
    run("kubectl label node one zone=east")
    ready("user")
    run(inside("user", "echo written > /data/file") + " && kubectl label node one zone-")
