#!/usr/bin/env python3
"""Runs a check of mounts on a new cluster, in namespaces of its own. CAIRN names the binary. This needs root.

  programs [NAME...]  runs programs.sh, which describes its names and variables. With ERASURE=4+2, all files are
                      coded at once
  prefix              kills a mount while programs change files, and checks which changes are left
  restarts            restarts or kills the worker of a mount while programs use it. COUNT and NAMES make it longer
"""

import argparse
import os
import random
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import CAIRN, Cluster, run_isolated
from harness.processes import TOP

HERE = Path(__file__).resolve().parent
PREFIX_ROUNDS = 3


def passes(script: str, *args: object, variables: dict[str, str] | None = None) -> bool:
    env = {**os.environ, **(variables or {})}
    return subprocess.run([HERE / script, *map(str, args)], env=env, check=False).returncode == 0


def programs(cluster: Cluster, names: list[str]) -> bool:
    erasure = os.environ.get("ERASURE")
    cluster.start(sizes=["--chunkservers", "7" if erasure else "3"])
    mount = cluster.mount_detached("mnt", "--allow-other")
    other = cluster.mount_detached("other", "--allow-other")
    strict = [cluster.mount_detached(name, "--strict", "--allow-other") for name in ["strict", "strict.too"]]
    spare = cluster.mount_detached("spare", "--allow-other")

    (mount.point / "full").mkdir()
    cluster.run("admin", "quota", "/full", "--bytes", "4MiB")
    mount.point.chmod(0o755)

    variables = cluster.s3_variables | {
        "S3": cluster.url,
        "FULL": str(mount.point / "full"),
        "OTHER": str(other.point),
        "STRICT": " ".join(str(each.point) for each in strict),
        "SPARE": str(spare.point),
        "REMOUNT": spare.remount_line(),
        "HEADERS": os.environ.get("HEADERS") or "/usr/include/linux",
        "ALIKE_SEEDS": "1",
        "SHARED_SEEDS": os.environ.get("SHARED_SEEDS") or "1",
        "TOOLS": str(TOP / "target/tools/bin"),
    }
    if erasure:
        cluster.run("admin", "policy", "/", "--erasure", erasure, "--after", "0")
        variables["CODED"] = shlex.join([str(CAIRN), "--cluster", str(cluster.dir)])

    has_passed = passes("programs.sh", mount.point, *names, variables=variables)
    for each in cluster.mounts:
        each.unmount()
    return has_passed


def prefix(cluster: Cluster) -> bool:
    """No name may be missing whose change had returned. With write-behind, only the last changes may."""
    if not passes("crash_order/run.py", cluster.home, "--self-test"):
        return False
    cluster.start_servers("--chunkservers", "3")

    checks = {
        # Without write-behind, the mode of a new file is sent a little later than its name.
        "--threads=1": ["--limit", "0", "--names-only"],
        # This is more than the second that the manual promises, since the servers here can stall for longer.
        "--write-behind": ["--limit", "20"],
    }
    has_passed = True
    for number, (option, check) in enumerate(checks.items()):
        mount = cluster.mount_detached(f"mnt{number}", option)
        for seed in random.sample(range(1 << 15), PREFIX_ROUNDS):
            kill = ["--pid", mount.keeper(), "--remount", mount.remount_line()]
            if not passes("crash_order/run.py", mount.point, "--seed", seed, *check, *kill):
                has_passed = False
                break
        mount.unmount()
    return has_passed


def restarts(cluster: Cluster) -> bool:
    count = os.environ.get("COUNT") or "8"
    options = ["--cairn", CAIRN, "--names", os.environ.get("NAMES") or "1500"]
    cluster.start_servers("--chunkservers", "3")
    other = cluster.mount_detached("other")

    has_passed = True
    for how, option in [("restart", "--threads=2"), ("restart", "--write-behind"), ("kill", "--threads=1")]:
        mount = cluster.mount_detached("mnt", option)
        has_passed &= passes("restarts/run.py", how, count, mount.point, other.point, *options)
        mount.unmount()
    other.unmount()
    return has_passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    checks = parser.add_subparsers(required=True, dest="check")
    checks.add_parser("programs").add_argument("names", nargs="*", metavar="NAME")
    checks.add_parser("prefix")
    checks.add_parser("restarts")
    args = parser.parse_args()

    def run(home: Path) -> None:
        # Some programs compare the mount with temporary files, and tmpfs lacks calls such as zeroing a range.
        if subprocess.check_output(["stat", "--file-system", "--printf=%T", home]) == b"tmpfs":
            os.environ["TMPDIR"] = "/var/tmp"

        cluster = Cluster(home)
        if args.check == "programs":
            has_passed = programs(cluster, args.names)
        elif args.check == "prefix":
            has_passed = prefix(cluster)
        else:
            has_passed = restarts(cluster)
        cluster.stop()
        sys.exit(0 if has_passed else 1)

    run_isolated(run)


if __name__ == "__main__":
    main()
