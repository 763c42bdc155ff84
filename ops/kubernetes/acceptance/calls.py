"""Sends each call of CSI twice, and with missing fields, and compares the codes with the specification. The messages are
encoded here, by the numbers of their fields, so that they do not depend on the driver's own definitions."""

import os
import re
import subprocess
import tempfile
from pathlib import Path

import node
from node import cairn, claim, define, get, inside, pod, ready, run, until, usable

OK, INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, FAILED_PRECONDITION, UNIMPLEMENTED = 0, 3, 5, 6, 9, 12
MULTI_NODE_MULTI_WRITER, SINGLE_NODE_SINGLE_WRITER = 5, 6


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(fields):
    encoded = b""
    for number, value in fields.items():
        if isinstance(value, int):
            encoded += varint(number << 3) + varint(value)
        else:
            value = encode(value) if isinstance(value, dict) else str(value).encode()
            encoded += varint(number << 3 | 2) + varint(len(value)) + value
    return encoded


class Plugin:
    def __init__(self, socket):
        self.socket = Path(socket)

    def send(self, method, fields):
        body = encode(fields)
        command = [
            "curl",
            "-sS",
            "--max-time",
            "120",
            "--http2-prior-knowledge",
            "--unix-socket",
            self.socket.name,
            "-D",
            "/dev/stderr",
        ]
        command += ["-H", "content-type: application/grpc", "--data-binary", "@-", f"http://localhost/csi.v1.{method}"]
        done = subprocess.run(
            command,
            input=b"\0" + len(body).to_bytes(4, "big") + body,
            capture_output=True,
            cwd=self.socket.parent,
            check=False,
        )
        code = re.search(rb"grpc-status: (\d+)", done.stderr)
        return int(code[1]) if code else None, done.stdout[5:], done.stderr

    def expect(self, code, method, fields, required=()):
        for missing in required:
            self.expect(
                INVALID_ARGUMENT, method, {number: value for number, value in fields.items() if number != missing}
            )
        first, second = self.send(method, fields), self.send(method, fields)
        assert first[:2] == second[:2] and first[0] == code, (method, list(fields), code, first, second)
        return first[1]

    def identity(self, capabilities):
        assert self.expect(OK, "Identity/GetPluginInfo", {}).startswith(encode({1: "cairn.csi"}) + b"\x12")
        assert self.expect(OK, "Identity/GetPluginCapabilities", {}) == capabilities
        self.expect(OK, "Identity/Probe", {})


def listing(*capabilities):
    return b"".join(encode({1: {1: {1: capability}}}) for capability in capabilities)


def node_calls():
    plugin = Plugin("/var/lib/kubelet/plugins/cairn.csi/csi.sock")
    plugin.identity(b"")
    assert plugin.expect(OK, "Node/NodeGetInfo", {}) == encode({1: "one"})
    assert plugin.expect(OK, "Node/NodeGetCapabilities", {}) == listing(1, 2, 4, 5, 6)
    plugin.expect(UNIMPLEMENTED, "Node/NodeExpandVolume", {})
    plugin.expect(UNIMPLEMENTED, "Controller/CreateVolume", {})

    secret = {1: "credential.toml", 2: node.credential(usable(claim("data")))}
    base = Path(tempfile.mkdtemp(dir="/var/lib/kubelet"))
    staging, target = base / "staging", base / "target"
    staging.mkdir()
    capability = {2: {}, 3: {1: MULTI_NODE_MULTI_WRITER}}
    stage, publish = {1: "v", 3: staging, 4: capability, 5: secret}, {1: "v", 3: staging, 4: target, 5: capability}
    plugin.expect(FAILED_PRECONDITION, "Node/NodePublishVolume", publish, required=[1, 4, 5])
    plugin.expect(FAILED_PRECONDITION, "Node/NodeStageVolume", {**stage, 4: {1: {}, 3: capability[3]}})
    for wrong in [
        {4: {**capability, 2: {2: "suid"}}},
        {4: {2: {}}},
        {3: "relative"},
        {6: {1: "path", 2: "--log=/x"}},
        {6: {1: "other", 2: "x"}},
        {5: {**secret, 2: "x"}},
    ]:
        plugin.expect(INVALID_ARGUMENT, "Node/NodeStageVolume", {**stage, **wrong})
    assert not node.mounts() and not target.exists()

    plugin.expect(OK, "Node/NodeStageVolume", stage, required=[1, 3, 4, 5])
    plugin.expect(ALREADY_EXISTS, "Node/NodeStageVolume", {**stage, 4: {**capability, 2: {2: "ro"}}})
    plugin.expect(FAILED_PRECONDITION, "Node/NodePublishVolume", {**publish, 3: ""})
    plugin.expect(FAILED_PRECONDITION, "Node/NodePublishVolume", {**publish, 1: "other"})
    plugin.expect(OK, "Node/NodePublishVolume", publish)
    plugin.expect(ALREADY_EXISTS, "Node/NodePublishVolume", {**publish, 6: 1})
    assert node.mounts() == [str(staging), str(target)]
    usage = plugin.expect(OK, "Node/NodeGetVolumeStats", {1: "v", 2: target}, required=[1, 2])
    space, inodes = encode({1: {1: 100 << 20, 2: 100 << 20, 4: 1}}), encode({1: {1: 2**32 - 1, 2: 2**32 - 1, 4: 2}})
    assert usage == space + inodes + encode({2: {2: "the mount and its masters answer"}}), usage
    plugin.expect(NOT_FOUND, "Node/NodeGetVolumeStats", {1: "other", 2: target})
    plugin.expect(NOT_FOUND, "Node/NodeGetVolumeStats", {1: "v", 2: base})
    plugin.expect(OK, "Node/NodeUnpublishVolume", {1: "v", 2: target}, required=[1, 2])
    sole = {**publish, 5: {**capability, 3: {1: SINGLE_NODE_SINGLE_WRITER}}}
    plugin.expect(OK, "Node/NodePublishVolume", sole)
    plugin.expect(FAILED_PRECONDITION, "Node/NodePublishVolume", {**sole, 4: base / "second"})
    run(f"umount --force {staging}")
    condition = plugin.send("Node/NodeGetVolumeStats", {1: "v", 2: target})
    assert condition[0] == OK and encode({1: 1}) + b"\x12" in condition[1] and b"has ended" in condition[1], condition
    plugin.expect(OK, "Node/NodeUnpublishVolume", {1: "v", 2: target})
    plugin.expect(OK, "Node/NodeUnstageVolume", {1: "v", 2: staging}, required=[1, 2])
    assert not node.mounts() and not target.exists()
    staging.rmdir()
    base.rmdir()

    plugin, validate = controller_plugin(), "Controller/ValidateVolumeCapabilities"
    handle = get("pv " + get("pvc data")["spec"]["volumeName"])["spec"]["csi"]["volumeHandle"]
    assert plugin.expect(OK, validate, {1: handle, 3: capability}, required=[1, 3]) == encode({1: {2: capability}})
    for wrong in [{1: {}, 3: capability[3]}, {**capability, 2: {2: "suid"}}]:
        assert plugin.expect(OK, validate, {1: handle, 3: wrong}).startswith(b"\x12"), "it has only a message"
    for unknown in ["home", handle + "000000"]:
        plugin.expect(NOT_FOUND, validate, {1: unknown, 3: capability})


def controller_plugin():
    node.until("one controller is left", lambda: len(node.pods_of("controller")) == 1)
    uid = node.pods_of("controller")[0]["metadata"]["uid"]
    socket = Path(f"/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~empty-dir/socket/csi.sock")
    until("the controller listens", socket.exists)
    return Plugin(socket)


def snapshot_calls():
    """This check stands in for the sidecar, whose image is not at hand, and for the snapshot controller."""
    upgrade = f"helm upgrade cairn {node.CHART} -n cairn --reuse-values --set snapshots.image=localhost/absent:1,snapshots.enabled="
    define("VolumeSnapshot", "Namespaced")
    define("VolumeSnapshotContent", "Cluster")
    define("VolumeSnapshotClass", "Cluster")
    run(upgrade + "true")
    until("the new controller is there", lambda: "snapshotter" in str(node.pods_of("controller")))
    plugin = controller_plugin()
    volume, other = usable(claim("data")), usable(claim("other"))
    plugin.identity(listing(1))
    assert plugin.expect(OK, "Controller/ControllerGetCapabilities", {}) == listing(5)
    plugin.expect(UNIMPLEMENTED, "Node/NodeGetInfo", {})

    handle, other_handle = (get(f"pv {name}")["spec"]["csi"]["volumeHandle"] for name in [volume, other])
    run(node.on_master(f"cairn put - {node.ROOT}/{volume}/file"), "before")
    identifier = f"{handle}/monday"
    taken = plugin.expect(OK, "Controller/CreateSnapshot", {1: handle, 2: "monday"}, required=[1, 2])
    assert taken[2:].startswith(encode({1: 6, 2: identifier, 3: handle}) + b"\x22") and taken.endswith(
        encode({5: 1})
    ), taken
    plugin.expect(ALREADY_EXISTS, "Controller/CreateSnapshot", {1: other_handle, 2: "monday"})
    plugin.expect(NOT_FOUND, "Controller/CreateSnapshot", {1: "home", 2: "tuesday"})
    plugin.expect(NOT_FOUND, "Controller/CreateSnapshot", {1: handle + "000000", 2: "tuesday"})
    plugin.expect(INVALID_ARGUMENT, "Controller/CreateSnapshot", {1: handle, 2: "../tuesday"})
    plugin.expect(INVALID_ARGUMENT, "Controller/CreateSnapshot", {1: handle, 2: "tuesday", 4: {1: "a", 2: "b"}})

    # The snapshot outlives its volume.
    run(node.on_master(f"cairn put - {node.ROOT}/{volume}/file"), "after")
    run("kubectl delete pvc data")
    until("the volume is gone", lambda: not get(f"pv {volume}"))
    version, status = "snapshot.storage.k8s.io/v1", {"readyToUse": True, "boundVolumeSnapshotContentName": "content"}
    for name in ["monday", "pretender"]:
        node.create("VolumeSnapshot", name, version, status=status)
    spec = {"driver": "cairn.csi", "volumeSnapshotRef": {"uid": get("volumesnapshot monday")["metadata"]["uid"]}}
    node.create("VolumeSnapshotContent", "content", version, spec=spec, status={"snapshotHandle": identifier})
    for name in ["monday", "pretender"]:
        claim(name, dataSource={"apiGroup": os.path.dirname(version), "kind": "VolumeSnapshot", "name": name})
    node.event("pvc/pretender", "is not bound to a snapshot of this driver")
    pod("user", "monday")
    ready("user")
    assert run(inside("user", "cat /data/file")) == "before"

    assert node.exists(f"{node.ROOT}/.deleted/{volume}")
    plugin.expect(OK, "Controller/DeleteSnapshot", {1: identifier}, required=[1])
    plugin.expect(OK, "Controller/DeleteSnapshot", {1: "unknown"})
    until("its directory is gone", lambda: not node.exists(f"{node.ROOT}/.deleted/{volume}"))
    plugin.expect(OK, "Controller/DeleteSnapshot", {1: identifier})
    assert "monday" not in cairn("snapshot list") and run(inside("user", "cat /data/file")) == "before"
    run(f"kubectl delete pvc pretender && {upgrade}false && kubectl delete crd -l check")
    node.settled("controller")
