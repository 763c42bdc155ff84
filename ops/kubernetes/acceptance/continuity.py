"""Programs go on while the parts of the installation are replaced or killed."""

import ctypes
import json
import os
import signal
from pathlib import Path

import node
from node import attempt, claim, fails, get, inside, pod, processes, ready, run, settled, until, usable

PIDFD_GETFD = 438

# Each ends at its first error, or when /tmp/stop exists. The writer keeps one file open and locked; the rival tries to get the lock.
PROGRAMS = """
touch /data/log; sqlite3 /data/db 'create table t(n)'
(exec 3>> /data/log; flock 3; touch /tmp/locked; n=0
 while [ ! -e /tmp/stop ]; do n=$((n + 1)); echo $n >&3; sync /data/log; echo $n >> /tmp/log; usleep 20000; done
 until [ -e /tmp/rival ]; do usleep 20000; done) 2>> /tmp/errors &
(until [ -e /tmp/locked ]; do usleep 20000; done
 while [ ! -e /tmp/stop ]; do ! flock -n /data/log true || echo 'the lock was free' >&2
  [ "$(echo /data/l*)" = /data/log ] || echo 'the listing is wrong' >&2; usleep 200000; done
 touch /tmp/rival) 2>> /tmp/errors &
(n=0; while [ ! -e /tmp/stop ]; do n=$((n + 1)); echo "insert into t values($n); select $n;"; until [ -e /tmp/stop ] || grep -qx $n /tmp/rows; do usleep 20000; done; done |
 sqlite3 -bail /data/db > /tmp/rows) 2>> /tmp/errors &
wait; touch /tmp/ended; exec sleep inf"""


class Programs:
    def __init__(self, name="user", of="cairn", modes=("ReadWriteMany",), **spec):
        self.name = name
        usable(claim(name, of=of, accessModes=modes))
        pod(name, name, script="set -e; touch /tmp/rows /tmp/log /tmp/errors" + PROGRAMS, **spec)
        ready(name)
        until("the programs have begun", lambda: attempt(inside(name, "test -e /tmp/locked")).returncode == 0)
        self.go_on()

    def progress(self):
        *counts, errors = run(inside(self.name, "wc -l < /tmp/log; wc -l < /tmp/rows; echo .$(cat /tmp/errors)")).split(
            "\n"
        )
        assert errors == ".", errors
        return [int(count) for count in counts]

    def go_on(self):
        before = self.progress()
        until(
            "the programs go on", lambda: all(now > then + 2 for now, then in zip(self.progress(), before, strict=True))
        )

    def finish(self):
        self.go_on()
        run(
            inside(self.name, "touch /tmp/stop; until [ -e /tmp/ended ]; do usleep 20000; done; cmp /tmp/log /data/log")
        )
        rows = self.progress()[1]
        assert (
            run(inside(self.name, "sqlite3 /data/db 'pragma integrity_check; select count(*), max(n) from t'"))
            == f"ok\n{rows}|{rows}"
        )


def is_held():
    """Whether `hold` has the connections of all mounts."""
    links = [attempt(f"readlink /proc/{pid}/fd/*").stdout for pid in processes("cairn-csi", "hold")]
    return len(links) == 1 and links[0].count("cairn-journal") == len(list(node.STATE.glob("mounts/*")))


def replace(*roles):
    run(
        "kubectl -n cairn delete --ignore-not-found pod "
        + " ".join(item["metadata"]["name"] for role in roles for item in node.pods_of(role))
    )
    for role in roles:
        settled(role)
    until("the mounts are held", is_held)


def driver_restarts():
    """Planned replacements, in which no call may fail."""
    node.storage_class("behind", mountOptions=["write_behind"])
    programs = [Programs(), Programs("behind", "behind")]
    for roles in [["node"], ["hold"], ["node", "hold"]]:
        workers = set(processes("cairn", "mount"))
        replace(*roles)
        assert workers.isdisjoint(processes("cairn", "mount")) == ("node" in roles)
        for each in programs:
            each.go_on()
    run(f"ops/kubernetes/one-node.sh restart {Path(os.environ['KUBECONFIG']).parent} kubelet")
    pod("later", "user")
    ready("later")
    for each in programs:
        each.finish()


def driver_crashes():
    """A crash can fail a write that is in progress, so this program is between two calls. It keeps its file and its lock."""
    usable(claim("data"))
    script = "exec 3> /data/file; flock 3; mkfifo /tmp/in; while read -r line < /tmp/in; do echo $line >&3; sync /data/file; echo $line > /tmp/done; done"
    pod("user", "data", script="set -e; " + script)
    # It can also fail a listing that is half read, which this `ls` does not report.
    pod(
        "lister",
        "data",
        script="set -e; while :; do ls -l /data > /dev/null; test ! -e /data/$RANDOM; usleep 10000; done",
    )
    ready("user", "lister")

    def write(line):
        run(
            inside(
                "user",
                f"until [ -p /tmp/in ]; do usleep 20000; done; echo {line} > /tmp/in; until grep -qs {line} /tmp/done; do usleep 20000; done",
            )
        )
        fails(inside("lister", "flock --verbose -n /data/file true"), "failed to get lock")

    write("first")
    for victim in [("cairn", "mount"), ("cairn-csi", "node")]:
        until("the mounts are held", is_held)
        [pid] = processes(*victim)
        os.kill(pid, signal.SIGKILL)
        write(victim[1])
    assert run(inside("lister", "cat /data/file")) == "first\nmount\nnode"
    settled("node")


def node_away():
    """Programs wait while no `node` runs, also when `hold` is replaced meanwhile."""
    usable(claim("data"))
    pod(
        "user",
        "data",
        script="set -e; exec 3> /data/file; touch /tmp/open; until [ -e /tmp/go ]; do usleep 20000; done; echo waited >&3; sync /data/file; cat /data/file",
    )
    ready("user")
    run(inside("user", "until [ -e /tmp/open ]; do usleep 20000; done"))
    selector = {"spec": {"template": {"spec": {"nodeSelector": {"away": "yes"}}}}}
    node.patch("-n cairn daemonset cairn-node", selector)
    settled("node", 0)
    run(inside("user", "touch /tmp/go"))
    # A successor that has taken the socket is removed again.
    first = processes("cairn-csi", "hold")
    probe = {"name": "hold", "startupProbe": {"exec": {"command": ["false"]}}}
    change = json.dumps({"spec": {"template": {"spec": {"containers": [probe]}}}})
    socket = (node.STATE / "hold.sock").stat().st_ino
    run(f"kubectl -n cairn patch daemonset cairn-hold -p '{change}'")
    until("the successor listens", lambda: (node.STATE / "hold.sock").stat().st_ino != socket)
    run("kubectl -n cairn rollout undo daemonset/cairn-hold")
    settled("hold")
    assert processes("cairn-csi", "hold") == first
    run("kubectl -n cairn rollout restart daemonset/cairn-hold && kubectl -n cairn rollout status daemonset/cairn-hold")
    replace("hold")
    assert get("pod user")["status"]["phase"] == "Running"
    selector["spec"]["template"]["spec"]["nodeSelector"]["away"] = None
    node.patch("-n cairn daemonset cairn-node", selector)
    until("the program has ended", lambda: get("pod user")["status"]["phase"] != "Running")
    assert run("kubectl logs user") == "waited"


def hold_gives_up():
    """Programs can be killed while no `node` runs, and do not wait for ever."""
    usable(claim("data"))
    pod("user", "data")
    ready("user")
    until("the mounts are held", is_held)
    node.patch("-n cairn daemonset cairn-node", {"spec": {"template": {"spec": {"nodeSelector": {"away": "yes"}}}}})
    until("its pod is being deleted", lambda: not any(map(node.is_ready, node.pods_of("node"))))
    os.kill(*processes("cairn-csi", "node"), signal.SIGKILL)
    settled("node", 0)
    fails(inside("user", "timeout -s KILL 1 mkdir /data/new || echo killed; false"), "killed")
    path = "/spec/template/spec/containers/0/command/-"
    change = json.dumps([{"op": "add", "path": path, "value": "--give-up-after=1"}])
    run(f"kubectl -n cairn patch daemonset cairn-hold --type json -p '{change}'")
    until("the mount has ended", lambda: "not connected" in attempt(inside("user", "mkdir /data/new")).stderr)
    run("kubectl -n cairn rollout undo daemonset/cairn-hold daemonset/cairn-node")
    run("kubectl -n cairn rollout status daemonset/cairn-hold daemonset/cairn-node")


def upgrade():
    """A new image replaces the driver, and all servers in turn. One that cannot start replaces no driver."""
    programs = Programs()
    before = {
        item["metadata"]["uid"] for role in ["node", "hold", "master", "chunkserver"] for item in node.pods_of(role)
    }
    run("ctr -n k8s.io images tag --force $IMAGE localhost/cairn-csi:next")
    run("kubectl -n cairn set image daemonset/cairn-node node=busybox:stable")
    until("the wrong image has failed", lambda: "StartError" in str(node.pods_of("node")))
    programs.go_on()
    run(
        f"helm upgrade cairn {node.CHART} -n cairn --reuse-values --force-conflicts --set image=localhost/cairn-csi:next --wait"
    )
    for role, count in [("node", 1), ("hold", 1), ("master", 3), ("chunkserver", 3)]:
        until(
            f"{role} is replaced",
            lambda role=role: before.isdisjoint(item["metadata"]["uid"] for item in node.pods_of(role)),
        )
        settled(role, count)
    programs.finish()


def pinned_mount():
    """An upgrade ends although a mount cannot be handed over. Its record is marked here as on Linux before 6.9."""
    usable(claim("data"))
    pod("old", "data")
    ready("old")
    run(inside("old", "echo kept > /data/file"))
    until("the mounts are held", is_held)
    # While it is stopped, `hold` gives the successor no connection.
    [record], [hold] = node.STATE.glob("mounts/*"), processes("cairn-csi", "hold")
    (record / "pinned").touch()
    os.kill(hold, signal.SIGSTOP)
    run("kubectl -n cairn rollout restart daemonset/cairn-node && kubectl -n cairn rollout status daemonset/cairn-node")
    settled("node")
    os.kill(hold, signal.SIGKILL)
    until("the mount has ended", lambda: "not connected" in attempt(inside("old", "ls /data")).stderr)
    pod("new", "data")
    ready("new")
    assert run(inside("new", "cat /data/file")) == "kept"
    settled("hold")


def both_crash():
    """The mounts end. Their pods can be deleted, and a new pod works although an old one is left."""
    usable(claim("data"))
    pod("old", "data")
    ready("old")
    run(inside("old", "echo kept > /data/file"))
    # A dead worker that waits for a page of its own mount keeps the connection open. This copy has the same effect.
    [keeper] = processes("cairn-csi", "node")
    number = next(int(link.name) for link in Path(f"/proc/{keeper}/fd").iterdir() if os.readlink(link) == "/dev/fuse")
    device = ctypes.CDLL(None).syscall(PIDFD_GETFD, os.pidfd_open(keeper), number, 0)
    assert device > 0
    for pid in [*processes("cairn-csi", "hold"), keeper]:
        os.kill(pid, signal.SIGKILL)
    until("the mount has ended", lambda: "not connected" in attempt(inside("old", "ls /data")).stderr)
    os.close(device)
    pod("new", "data")
    ready("new")
    assert run(inside("new", "cat /data/file")) == "kept"
    settled("hold")


def servers_at_once():
    """All servers get new addresses. Locks do not last that long, so this program only appends."""
    usable(claim("data"))
    script = "n=0; while [ ! -e /tmp/stop ]; do n=$((n + 1)); echo $n | dd of=/data/log oflag=append conv=notrunc,fsync status=none; echo $n >> /tmp/log; usleep 50000; done"
    pod("user", "data", script=f"set -e; touch /tmp/log; {script}; touch /tmp/ended; exec sleep inf")
    ready("user")
    run(inside("user", "until [ -e /tmp/log ]; do usleep 20000; done"))

    def go_on():
        before = int(run(inside("user", "wc -l < /tmp/log")))
        until("it appends", lambda: int(run(inside("user", "wc -l < /tmp/log"))) > before + 10)

    def addresses():
        return {item["status"]["podIP"] for role in ["master", "chunkserver"] for item in node.pods_of(role)}

    go_on()
    before = addresses()
    run("kubectl -n cairn delete pods -l 'app.kubernetes.io/name in (cairn-master, cairn-chunkserver)' --now")
    settled("master", 3)
    settled("chunkserver", 3)
    assert before.isdisjoint(addresses())
    go_on()
    run(inside("user", "touch /tmp/stop; until [ -e /tmp/ended ]; do usleep 20000; done; cmp /tmp/log /data/log"))


def masters_down():
    """A pod that waits for the masters can be deleted, and a new one does not start before they are back."""
    usable(claim("data"))
    pod("waiter", "data", script="while :; do mkdir /data/a; rmdir /data/a; done")
    ready("waiter")
    run("kubectl -n cairn scale statefulset cairn-master --replicas 0")
    settled("master", 0)
    pod("late", "data")
    node.event("pod/late", "do the masters run?")
    run("kubectl delete pod waiter --timeout 120s")
    assert get("pod late")["status"]["phase"] == "Pending"
    run("kubectl -n cairn scale statefulset cairn-master --replicas 3")
    ready("late")
    settled("master", 3)
    settled("chunkserver", 3)
