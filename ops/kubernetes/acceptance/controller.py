"""The controller deletes what it should, and nothing else."""

import json
import os
import shlex
import signal
from pathlib import Path

import node
from node import ROOT, attempt, cairn, claim, clients, exists, get, inside, pod, ready, run, settled, until, usable

CRASHED = 3


def remains(volume):
    """The directories, snapshots, clients and Secrets of a volume."""
    listed = run(
        node.on_master(f"cairn ls {ROOT}; for dir in $(cairn ls {ROOT}/.new); do cairn ls {ROOT}/.new/$dir; done")
    )
    return [
        listed.count(volume),
        cairn("snapshot list").count(f"clone-{volume}"),
        len(clients(volume)),
        int(bool(get(f"-n cairn secret {volume}"))),
    ]


class Stepper:
    """Takes the controller's place with one that crashes after each given number of steps."""

    def __enter__(self):
        spec = get("-n cairn deployment cairn-controller")["spec"]["template"]["spec"]
        words = spec["containers"][0]["command"]
        self.command = shlex.join(word for word in words if not word.startswith(("--servers", "--http")))
        del spec["containers"][0]["readinessProbe"], spec["containers"][0]["livenessProbe"]
        spec["containers"][0]["command"], spec["terminationGracePeriodSeconds"] = ["sleep", "inf"], 0
        run("kubectl -n cairn scale deployment cairn-controller --replicas 0")
        node.create("Pod", "stepper", metadata={"namespace": "cairn"}, spec=spec)
        settled("controller", 0)
        run("kubectl -n cairn wait --for condition=Ready pod/stepper --timeout 180s")
        return self

    def __exit__(self, *_):
        run("kubectl -n cairn delete pod stepper && kubectl -n cairn scale deployment cairn-controller --replicas 1")
        settled("controller")

    def step(self, count=1):
        """Returns the last step."""
        done = attempt(f"kubectl -n cairn exec stepper -- timeout 120 {self.command} --crash-after {count}")
        assert done.returncode == CRASHED, done.stderr
        return [line for line in done.stderr.splitlines() if " INFO " in line][-1].rsplit(": ", 1)[1]

    def finish(self, condition):
        """Lets it run without crashes."""
        start = f"{self.command} > /tmp/log 2>&1 & echo $! > /tmp/pid"
        run(f"kubectl -n cairn exec stepper -- sh -c {shlex.quote(start)}")
        until("the controller has finished", condition)
        run("kubectl -n cairn exec stepper -- sh -c 'kill -KILL $(cat /tmp/pid)'")


def crashes():
    """After a crash at each step of a clone, the claim either gets one complete volume, or is deleted and leaves nothing."""
    source = usable(claim("source"))
    run(node.on_master(f"cairn put - {ROOT}/{source}/file"), "cloned")
    creation = [
        "protected the source",
        "made the directory",
        "took a snapshot of the source",
        "copied the source",
        "set the quota",
        "created the PersistentVolume",
        "named the owner",
        "renamed the directory",
        "stored a new key",
        "added a client",
        "stored the credential",
    ]
    deletion = [
        "began to delete the PersistentVolume",
        "removed a client",
        "deleted the directory",
        "deleted the Secret",
        "changed the finalizers",
    ]
    with Stepper() as stepper:
        for count, name in enumerate(creation, 1):
            for is_kept in [False, True]:
                volume = claim("copy", dataSource={"kind": "PersistentVolumeClaim", "name": "source"})
                assert stepper.step(count) == name
                if is_kept:
                    stepper.finish(lambda volume=volume: remains(volume) == [1, 0, 1, 1] and usable(volume))
                    assert (
                        run(
                            node.on_master(
                                "umask 077; cat > own.toml; cairn --cluster own.toml get " + f"{ROOT}/{volume}/file -"
                            ),
                            node.credential(volume),
                        )
                        == "cloned"
                    )
                run("kubectl delete pvc copy")
                if is_kept and count <= len(deletion):
                    assert stepper.step(count) == deletion[count - 1]
                stepper.finish(lambda volume=volume: not get(f"pv {volume}") and remains(volume) == [0, 0, 0, 0])
        stepper.finish(lambda: "cairn/" not in str(get("pvc source")["metadata"]["finalizers"]))

        # The source is deleted during the copy, and stays until that is complete.
        volume = claim("copy", dataSource={"kind": "PersistentVolumeClaim", "name": "source"})
        assert stepper.step(3) == "took a snapshot of the source"
        run("kubectl delete pvc source --wait=false")
        assert remains(source) == [1, 0, 1, 1]
        stepper.finish(lambda: remains(source) == [0, 0, 0, 0] and remains(volume) == [1, 0, 1, 1])
    assert cairn(f"get {ROOT}/{volume}/file -") == "cloned"


def retain():
    """Also if the policy is changed while the controller is away, and the PersistentVolume is deleted."""
    node.storage_class("kept", reclaimPolicy="Retain")
    volumes = [usable(claim("kept", of="kept")), usable(claim("rescued"))]
    assert "cairn/volume" not in get(f"pv {volumes[0]}")["metadata"]["finalizers"]
    with Stepper() as stepper:
        run("kubectl delete pvc kept rescued")
        assert stepper.step() == "began to delete the PersistentVolume"
        node.patch(f"pv {volumes[1]}", {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
    run("kubectl delete pv --ignore-not-found --timeout 180s " + " ".join(volumes))
    assert [remains(volume) for volume in volumes] == [[1, 0, 1, 1]] * 2


def restored():
    """A PersistentVolume from a backup, or from another Kubernetes cluster, deletes nothing until it is told to."""
    volume = usable(claim("data"))
    saved = get(f"pv {volume}")
    node.patch(f"pv {volume}", {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
    run(f"kubectl delete pvc data && kubectl delete pv {volume}")
    node.create(
        "PersistentVolume", volume, metadata={"annotations": saved["metadata"]["annotations"]}, spec=saved["spec"]
    )
    node.event(f"pv/{volume}", "was copied or restored")
    assert remains(volume) == [1, 0, 1, 1]
    run(f"kubectl annotate --overwrite pv {volume} cairn/owner=" + get(f"pv {volume}")["metadata"]["uid"])
    until("it is deleted", lambda: not get(f"pv {volume}") and remains(volume) == [0, 0, 0, 0])


def deleted_at_once():
    """A PersistentVolume whose directory was swept, because its claim was deleted just then, goes too."""
    saved = get(f"pv {usable(claim('data'))}")
    node.clean_up()
    del saved["metadata"]["annotations"]["cairn/owner"]
    name, metadata = saved["metadata"]["name"], {"annotations": saved["metadata"]["annotations"]}
    node.create("PersistentVolume", name, metadata={**metadata, "finalizers": ["cairn/volume"]}, spec=saved["spec"])
    until("it is gone", lambda: not get(f"pv {name}"))


def lost_secrets():
    """Running pods go on, and nothing is deleted. With a new administrator, the volumes get new Secrets."""
    used, unused = usable(claim("used")), usable(claim("unused"))
    run(node.on_master(f"cairn put - {ROOT}/{unused}/file"), "kept")
    pod("first", "used")
    ready("first")
    before = cairn(f"ls {ROOT}")
    run("kubectl -n cairn scale deployment cairn-controller --replicas 0")
    settled("controller", 0)
    run("kubectl -n cairn delete secrets --field-selector type=cairn/credential")
    run("kubectl -n cairn scale deployment cairn-controller --replicas 1")
    until(
        "it misses its Secret",
        lambda: "does not exist" in attempt("kubectl -n cairn logs deployment/cairn-controller").stdout,
    )
    cairn("admin client remove admin")
    node.store_credential("cairn-admin", node.add_client("admin", "--admin"))
    pod("second", "unused")
    ready("second")
    assert run(inside("second", "cat /data/file")) == "kept" and cairn(f"ls {ROOT}") == before
    run(inside("first", "echo still > /data/file"))
    assert len(clients(usable(used))) == 2
    node.clean_up()
    assert remains(used) == remains(unused) == [0, 0, 0, 0]


def two_installations():
    """A second one uses the cluster of the first, and the same directory. Neither touches what the other has, finished or not."""
    run("kubectl create namespace second")
    node.store_credential("admin", node.add_client("second", "--admin"), "second")
    settings = "image=$IMAGE,existingSecret=admin,driverName=second.csi,storageClass.name=second"
    run(f"helm install second {node.CHART} -n second --wait --set {settings}")
    first = usable(claim("first"))
    # What an installation in another Kubernetes cluster has in the same directory.
    name = "pvc-00000000-0000-0000-0000-000000000000"
    foreign = [f"{ROOT}/{name}", f"{ROOT}/.new/cairn.csi.elsewhere/{name}.1"]
    cairn("mkdir -p " + " ".join(foreign))
    with Stepper() as stepper:
        unfinished = claim("unfinished")
        assert stepper.step() == "made the directory"
        run("kubectl delete pvc first unfinished")
        second = usable(claim("second", of="second"), "second")
        pod("user", "second")
        ready("user")
        run(inside("user", "echo second > /data/file"))
        run("kubectl delete pod/user pvc/second")
        until("its volume is gone", lambda: not get(f"pv {second}"))
        assert [remains(volume)[0] for volume in [first, unfinished, second]] == [1, 1, 0]
        second = usable(claim("second", of="second"), "second")
    until("the first has cleaned up", lambda: remains(first) == remains(unfinished) == [0, 0, 0, 0])

    # A copy of a PersistentVolume under another name is not the driver's.
    copy = get(f"pv {usable(claim('original'))}")
    copy["spec"]["claimRef"]["name"] = "gone"
    copy["spec"]["claimRef"]["uid"] = name[4:]
    node.create(
        "PersistentVolume", "copy", metadata={"annotations": copy["metadata"]["annotations"]}, spec=copy["spec"]
    )
    until("it is released", lambda: get("pv copy")["status"]["phase"] == "Released")
    usable(claim("later"))
    assert all(exists(path) for path in [*foreign, f"{ROOT}/{second}", copy["spec"]["csi"]["volumeAttributes"]["path"]])
    node.clean_up()
    run("helm uninstall second -n second --wait && kubectl delete namespace second")
    run(node.on_master(f"cairn admin client remove second; cairn rm -r {foreign[0]} {ROOT}/.new/cairn.csi.elsewhere"))


def rotation():
    """After a rotation of all certificates, a volume mounts that was not used meanwhile."""
    for line in cairn("--json admin client list").splitlines():
        name = json.loads(line)["name"]
        # Earlier checks leave clients whose Secrets are lost.
        if name.startswith("pvc-") and not get(f"-n cairn secret {name.split('.')[0]}"):
            cairn(f"admin client remove {name}")
    volume = usable(claim("unused"))
    before = node.credential(volume)
    cairn("admin certs rotate")
    until(
        "the rotation is finished", lambda: attempt(node.on_master("cairn admin certs rotate --finish")).returncode == 0
    )
    node.fails(node.on_master("umask 077; cat > old.toml; cairn --cluster old.toml ls"), "certificate", before)
    pod("user", "unused")
    pod("other", "other")
    claim("other")
    ready("user", "other")
    run(inside("user", "echo works > /data/file"))


def silent_api_server():
    """The controller's connections fall silent, as after a power cut of one API server of several."""
    home = Path(os.environ["KUBECONFIG"]).parent
    address, server = node.pods_of("controller")[0]["status"]["podIP"], int(Path("/run/kube-apiserver.pid").read_text())

    def lists():
        lines = (home / "log/audit").read_text().splitlines()
        return sum("cairn:cairn-controller" in line and "claims?fieldSelector=\\u0026limit" in line for line in lines)

    before = lists()
    os.kill(server, signal.SIGSTOP)
    connections = run(f"ss -Htn state established '( sport = :6443 and dst {address} )'").splitlines()
    rules = [f"INPUT -p tcp -s {address} --sport {line.rsplit(':', 1)[1].strip()} -j DROP" for line in connections]
    rules += [rule.replace("INPUT", "OUTPUT").replace(" -s ", " -d ").replace("sport", "dport") for rule in rules]
    run(" && ".join(f"iptables -I {rule}" for rule in rules))
    os.kill(server, signal.SIGCONT)
    usable(claim("later"))
    run(" && ".join(f"iptables -D {rule}" for rule in rules))
    assert lists() == before > 0, "its watches go on where they were"
    settled("controller")
