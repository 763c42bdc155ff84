"""What the checks do on the node. Their claims and pods are in the namespace `default`."""

import base64
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

import harness

CHART = "ops/kubernetes/chart"
ROOT = "/kubernetes"
STATE = Path("/run/cairn-csi/cairn.csi")
PATIENCE = 180


def attempt(command, given=""):
    return subprocess.run(
        ["bash", "-c", command], input=given, text=True, capture_output=True, timeout=4 * PATIENCE, check=False
    )


def run(command, given=""):
    done = attempt(command, given)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def fails(command, why, given=""):
    done = attempt(command, given)
    assert done.returncode != 0 and why in done.stdout + done.stderr, f"{command}: {done.stdout}{done.stderr}"


def until(what, condition):
    return harness.until(what, condition, PATIENCE, every=0.3)


def get(what):
    return json.loads(run(f"kubectl get --ignore-not-found -o json {what}") or "null")


def items(what):
    return (get(what) or {"items": []})["items"]


def create(kind, name, version="v1", metadata=None, **fields):
    labelled = {"name": name, "labels": {"check": "yes"}, **(metadata or {})}
    run("kubectl create -f -", json.dumps({"apiVersion": version, "kind": kind, "metadata": labelled, **fields}))


def patch(what, change):
    run(f"kubectl patch {what} --type merge -p {shlex.quote(json.dumps(change))}")


def storage_class(name, **fields):
    create("StorageClass", name, "storage.k8s.io/v1", provisioner="cairn.csi", allowVolumeExpansion=True, **fields)


def claim(name, size="100Mi", of="cairn", **spec):
    """Returns the name that its volume will have."""
    resources = {"requests": {"storage": size}}
    create(
        "PersistentVolumeClaim",
        name,
        spec={"storageClassName": of, "accessModes": ["ReadWriteMany"], "resources": resources, **spec},
    )
    return "pvc-" + get(f"pvc {name}")["metadata"]["uid"]


def usable(volume, namespace="cairn"):
    until(
        f"{volume} has its credential",
        lambda: "credential.toml" in (get(f"-n {namespace} secret {volume}") or {}).get("data", {}),
    )
    until(f"{volume} is bound", lambda: get(f"pv {volume}")["status"]["phase"] == "Bound")
    return volume


def credential(secret, namespace="cairn"):
    return base64.b64decode(get(f"-n {namespace} secret {secret}")["data"]["credential.toml"]).decode()


def store_credential(secret, text, namespace="cairn"):
    create(
        "Secret",
        secret,
        metadata={"namespace": namespace, "labels": {}},
        type="cairn/credential",
        stringData={"credential.toml": text},
    )


def pod(name, of, mount=None, source=None, script="exec sleep inf", **spec):
    container = {"name": "main", "image": "busybox:stable", "command": ["sh", "-c", script]}
    container["volumeMounts"] = [{"name": "data", "mountPath": "/data", **(mount or {})}]
    volume = {"name": "data", **(source or {"persistentVolumeClaim": {"claimName": of}})}
    spec = {
        "containers": [container],
        "volumes": [volume],
        "terminationGracePeriodSeconds": 1,
        "restartPolicy": "Never",
        **spec,
    }
    create("Pod", name, spec=spec)


def ready(*pods):
    run(f"kubectl wait --for condition=Ready --timeout {PATIENCE}s pod {' '.join(pods)}")


def inside(name, script):
    return f"kubectl exec {name} -- sh -ec {shlex.quote(script)}"


def event(name, text):
    """Waits until the object that has this name now gets an event with this text."""
    selector = "--field-selector involvedObject.uid=" + get(name)["metadata"]["uid"]
    until(
        f"{name} has an event with {text!r}",
        lambda: any(text in item["message"] for item in items(f"events {selector}")),
    )


def on_master(script, number=None):
    master = "statefulset/cairn-master" if number is None else f"cairn-master-{number}"
    return f"kubectl -n cairn exec -i {master} -c master -- sh -ec {shlex.quote(script)}"


def cairn(arguments):
    return run(on_master(f"cairn {arguments}"))


def exists(path):
    done = attempt(on_master(f"cairn stat {path}"))
    assert done.returncode == 0 or "no such" in done.stderr.lower(), done.stderr
    return done.returncode == 0


def clients(prefix):
    names = [json.loads(line)["name"] for line in cairn("--json admin client list").splitlines()]
    return [name for name in names if name.startswith(prefix)]


def add_client(name, options):
    return run(on_master(f"cairn admin client add {name} {options} > /dev/null; cat {name}.toml; rm {name}.toml"))


def pods_of(role):
    return items(f"-n cairn pods -l app.kubernetes.io/name=cairn-{role}")


def is_ready(item):
    conditions = item["status"].get("conditions", [])
    return "deletionTimestamp" not in item["metadata"] and any(
        c["type"] == "Ready" and c["status"] == "True" for c in conditions
    )


def settled(role, count=1):
    until(f"{count} pods of {role} are ready", lambda: [is_ready(item) for item in pods_of(role)] == [True] * count)


def log_has(name, text):
    return text in attempt(f"kubectl -n cairn logs {name}").stdout


def define(kind, scope, group="snapshot.storage.k8s.io"):
    """A resource definition that accepts any fields."""
    plural = kind.lower() + ("es" if kind.endswith("s") else "s")
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
    }
    spec = {
        "group": group,
        "scope": scope,
        "names": {"kind": kind, "plural": plural},
        "versions": [version],
    }
    name, annotations = f"{plural}.{group}", {"api-approved.kubernetes.io": "unapproved, for a test"}
    create("CustomResourceDefinition", name, "apiextensions.k8s.io/v1", {"annotations": annotations}, spec=spec)
    run(f"kubectl wait --for condition=Established crd/{name}")



def processes(*words):
    """The processes of this node whose command line begins with the first word, and has the others."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            line = (entry / "cmdline").read_text().split("\0")
        except OSError:
            continue
        if os.path.basename(line[0]) == words[0] and all(word in line for word in words[1:]):
            found.append(int(entry.name))
    return found


def mounts():
    return [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines() if " fuse.cairn " in line]


def clean_up():
    """Also checks that nothing is left of mounts and volumes."""
    run(f"kubectl delete pods,pvc --all --timeout {PATIENCE}s")
    run(f"kubectl delete storageclasses,pv -l check --timeout {PATIENCE}s")
    until("the volumes are gone", lambda: not [item for item in items("pv") if "csi" in item["spec"]])
    until(
        "nothing is mounted",
        lambda: not mounts() and not processes("cairn", "mount") and not list(STATE.glob("mounts/*")),
    )
