#!/usr/bin/env python3
"""Measures Cairn's S3 gateway, MinIO and SeaweedFS in turn, with curl as the client, and prints a table of medians.

Systems that are not installed are left out. CAIRN names the binary. It needs root, since everything runs in a network
namespace of its own: there the ports are free, and no system can reach another machine.
"""

import argparse
import contextlib
import dataclasses
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

CAIRN = os.environ.get("CAIRN", os.path.abspath(f"{os.path.dirname(__file__)}/../../target/release/cairn"))
URL = "http://127.0.0.1:9000/bench"
PEER_KEY = {"AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": "bench-secret"}
SMALL_BYTES, SMALL_AT_ONCE = 4096, 16
LARGE_BYTES, LARGE_COUNT, LARGE_AT_ONCE = 64 << 20, 8, 2
ROWS = ["Puts of 4 KiB per second", "Gets of 4 KiB per second", "Puts of 64 MiB, MB/s", "Gets of 64 MiB, MB/s"]


@dataclasses.dataclass
class System:
    """The processes of one system, and the key for its requests."""

    directory: str
    key: dict[str, str] = dataclasses.field(default_factory=lambda: dict(PEER_KEY))
    processes: list[subprocess.Popen[bytes]] = dataclasses.field(default_factory=list)

    def start(self, *command: str, **variables: str) -> None:
        environment = {**os.environ, **PEER_KEY, "HOME": self.directory, **variables}
        with open(f"{self.directory}/log", "ab") as log:
            self.processes.append(subprocess.Popen(command, cwd=self.directory, env=environment, stdout=log, stderr=log))

    def folder(self, name: str) -> str:
        os.mkdir(f"{self.directory}/{name}")
        return f"{self.directory}/{name}"

    def wait_until(self, is_ready: Callable[[], bool]) -> None:
        for _ in range(200):
            if is_ready():
                return
            time.sleep(0.2)
        with open(f"{self.directory}/log") as log:
            sys.exit(f"a system does not start; the end of its log:\n{log.read()[-2000:]}")

    def request(self, *arguments: str) -> list[tuple[int, int]]:
        """Runs curl. Returns the status and the length of each answer."""
        user = f"{self.key['AWS_ACCESS_KEY_ID']}:{self.key['AWS_SECRET_ACCESS_KEY']}"
        command = ["curl", "--silent", "--no-progress-meter", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", user]
        command += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "Content-Type: application/octet-stream"]
        command += ["--write-out", "%{stderr}%{http_code} %{size_download}\n", *arguments]
        done = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=600, check=False)
        return [(int(status), int(length)) for status, length in map(str.split, done.stderr.splitlines())]


def start_cairn(system: System) -> None:
    cluster = f"{system.directory}/cluster"
    system.start(CAIRN, "up", "--dir", cluster, "--s3", "127.0.0.1:9000")
    system.wait_until(lambda: os.path.exists(f"{cluster}/up.ready") and os.path.exists(f"{cluster}/gateway/env"))
    for name in system.key:
        printed = subprocess.check_output(["sh", "-c", f'. "$0" && printf %s "${name}"', f"{cluster}/gateway/env"], text=True)
        system.key[name] = printed


def start_minio(system: System) -> None:
    """One process with four drives."""
    drives = [system.folder(f"drive{n}") for n in range(4)]
    user, password = PEER_KEY.values()
    # With MINIO_CI_CD, it accepts drives on the disk of the root directory.
    variables = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "MINIO_CI_CD": "1", "MINIO_UPDATE": "off"}
    system.start("minio", "server", "--address", "127.0.0.1:9000", *drives, **variables)


def start_seaweedfs(system: System) -> None:
    """Three copies on three volume servers."""
    here, master = "-ip=127.0.0.1", "-master=127.0.0.1:9333"
    system.start("weed", "master", here, f"-mdir={system.folder('master')}", "-peers=none", "-defaultReplication=002")
    for n in range(1, 4):
        system.start("weed", "volume", here, master, f"-port=808{n}", "-max=40", f"-dir={system.folder(f'volume{n}')}")
    system.start("weed", "filer", here, master, f"-defaultStoreDir={system.folder('filer')}", "-s3", "-s3.port=9000")


SYSTEMS = {"Cairn": (CAIRN, start_cairn), "MinIO": ("minio", start_minio), "SeaweedFS": ("weed", start_seaweedfs)}


@contextlib.contextmanager
def running(start: Callable[[System], None]) -> Iterator[System]:
    with tempfile.TemporaryDirectory(prefix="objects.") as directory:
        system = System(directory)
        try:
            start(system)
            system.wait_until(lambda: system.request("-X", "PUT", URL)[0][0] in (200, 409))
            system.wait_until(lambda: system.request("-X", "PUT", "--data", "x" * SMALL_BYTES, f"{URL}/first")[0][0] == 200)
            yield system
        finally:
            # Only `cairn up` has children, which it ends first.
            for process in system.processes:
                process.send_signal(signal.SIGTERM if start is start_cairn else signal.SIGKILL)
                process.wait()


def put_and_get(system: System, length: int, count: int, at_once: int) -> list[float]:
    """Puts objects, and then gets them. Returns how many of each it did in a second."""
    source = f"{system.directory}/source"
    with open(source, "wb") as file:
        file.write(os.urandom(length))
    rates = []
    for is_put in (True, False):
        subprocess.run(["sync"], check=True)
        upload = ["--upload-file", source] if is_put else []
        began = time.monotonic()
        answers = system.request("--parallel", "--parallel-max", str(at_once), *upload, f"{URL}/{length}/[1-{count}]")
        rates.append(count / (time.monotonic() - began))
        if answers != [(200, 0 if is_put else length)] * count:
            sys.exit(f"of {count} requests for {length} bytes, some have failed; statuses and lengths: {set(answers)}")
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--objects", type=int, default=5000, help="how many small ones")
    args = parser.parse_args()
    if "COMPARED_APART" not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, "COMPARED_APART": "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    figures: dict[str, list[list[float]]] = {name: [] for name, (program, _) in SYSTEMS.items() if shutil.which(program)}
    for _ in range(args.rounds):
        for name, rounds in figures.items():
            with running(SYSTEMS[name][1]) as system:
                # The first puts make a system prepare its files.
                put_and_get(system, 1024, 200, SMALL_AT_ONCE)
                small = put_and_get(system, SMALL_BYTES, args.objects, SMALL_AT_ONCE)
                large = put_and_get(system, LARGE_BYTES, LARGE_COUNT, LARGE_AT_ONCE)
            rounds.append([*small, *(rate * LARGE_BYTES / 1e6 for rate in large)])
    print("| | " + " | ".join(figures) + " |\n|" + "---|" * (len(figures) + 1))
    for n, row in enumerate(ROWS):
        columns = [[one[n] for one in rounds] for rounds in figures.values()]
        print(f"| {row} | " + " | ".join(f"{statistics.median(c):.0f} ({min(c):.0f}-{max(c):.0f})" for c in columns) + " |")


if __name__ == "__main__":
    main()
