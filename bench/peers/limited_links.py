"""Measures one system for `compare --links`: three servers and four clients, whose links are the limit.

usage: limited_links.py cairn|moosefs MBIT DIRECTORY RESULTS SECONDS

Each host is a network namespace on one bridge, and the data is in memory. This must be the first process of new
namespaces for processes, mounts and the network, so that nothing outlives it. CAIRN and MOUNTOPT are as for cairn.sh.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SERVERS = [1, 2, 3]
CLIENTS = [11, 12, 13, 14]
READERS = 48
STREAMS_PER_CLIENT = 16
SMALL_READS = 20
# At the speed of the links, the longest test takes about 35 s.
TEST_SECONDS_MAX = 150

Job = subprocess.Popen[bytes]
Figures = dict[str, float]


def shell(command: str, host: int | None) -> list[str]:
    enter = ["nsenter", f"--net=/run/netns/h{host}"] if host else []
    return [*enter, "bash", "-ec", command]


def run(command: str, host: int | None = None) -> str:
    done = subprocess.run(shell(command, host), capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


def start(command: str, host: int | None = None) -> Job:
    return subprocess.Popen(shell(command, host), stdout=subprocess.DEVNULL, start_new_session=True)


def wait_for(condition: str, host: int | None = None) -> None:
    run(f"until {condition}; do [ $SECONDS -lt 60 ]; sleep 0.3; done", host)


@contextmanager
def running(commands: list[str]) -> Iterator[list[Job]]:
    jobs = [start(command) for command in commands]
    try:
        yield jobs
    finally:
        for job in jobs:
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)


def count_successes(jobs: list[Job]) -> int:
    """Waits until the jobs have ended, or the time of a test is over."""
    end = time.monotonic() + TEST_SECONDS_MAX
    while time.monotonic() < end and any(job.poll() is None for job in jobs):
        time.sleep(0.02)
    return sum(job.poll() == 0 for job in jobs)


def connect_hosts() -> None:
    run("mount -t tmpfs none /run; ip link add switch up type bridge")
    for host in SERVERS + CLIENTS:
        run(f"ip netns add h{host}; ip link add port{host} type veth peer name eth0 netns h{host}")
        run(f"ip link set port{host} master switch up")
        run(f"ip address add 10.0.0.{host}/24 dev eth0; ip link set eth0 up; ip link set lo up", host)


def limit_links(mbit: int) -> None:
    bucket = f"root tbf rate {mbit}mbit burst {64 * max(1, mbit // 100)}kb latency 25ms"
    for host in SERVERS + CLIENTS:
        run(f"tc qdisc add dev port{host} {bucket}; tc -n h{host} qdisc add dev eth0 {bucket}")


def bytes_on_client_links() -> int:
    links = [json.loads(run(f"ip -s -j link show port{host}"))[0]["stats64"] for host in CLIENTS]
    return sum(link[direction]["bytes"] for link in links for direction in ["rx", "tx"])


def wait_for_idle_links() -> None:
    """Answers to the programs of an earlier test may still be on their way."""
    for _ in range(TEST_SECONDS_MAX):
        before = bytes_on_client_links()
        time.sleep(1)
        if bytes_on_client_links() - before < 1 << 16:
            return
    sys.exit("the links do not become idle")


def start_cairn() -> None:
    sizes = "--segment-bytes 64MiB --log-segment-bytes 16MiB"
    cairn = '"$CAIRN" --cluster "$PWD/h1"'
    for host in SERVERS:
        join = f"--join $({cairn} admin token --master)" if host > 1 else ""
        run(f'"$CAIRN" up --detach --dir h{host} --bind 10.0.0.{host} {sizes} {join}', host)
    wait_for(f"{cairn} admin health", 1)
    for host in CLIENTS:
        options = os.environ.get("MOUNTOPT", "").replace("--no-local-reads", "")
        run(f"{cairn} mount --detach --no-local-reads {options} m{host}", host)


def start_moosefs_server(program: str, host: int, **settings: object) -> None:
    home = Path(f"{program}{host}").resolve()
    home.mkdir(exist_ok=True)
    settings.update(WORKING_USER="root", WORKING_GROUP="root", DATA_PATH=home, NICE_LEVEL=0)
    (home / "config").write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
    start(f'{program} -f -c "$PWD/{home.name}/config" 2> {home.name}/log', host)


def start_moosefs() -> None:
    run("mkdir mfsmaster1; printf 'MFSM NEW' > mfsmaster1/metadata.mfs; echo '* / rw,alldirs,maproot=0' > exports")
    start_moosefs_server("mfsmaster", 1, EXPORTS_FILENAME=Path("exports").resolve())
    wait_for("ss -ltn | grep :9421", 1)
    for host in SERVERS:
        run(f'mkdir disk{host}; echo "$PWD/disk{host}" > disks{host}')
        disks = Path(f"disks{host}").resolve()
        start_moosefs_server(
            "mfschunkserver", host, MASTER_HOST="10.0.0.1", HDD_CONF_FILENAME=disks, HDD_FSYNC_BEFORE_CLOSE=1
        )

    for host in CLIENTS:
        start(f'mfsmount -f "$PWD/m{host}" -H 10.0.0.1 2> m{host}.log', host)
        wait_for(f"mountpoint m{host}")
    run("mfssetgoal -r 3 m11", 11)
    wait_for("rm -f m11/probe; echo > m11/probe && [ $(mfsfileinfo m11/probe | grep -c copy) = 3 ]", 11)


def measure_streams(mbit: int, bytes_each: int, commands: list[str]) -> Figures:
    """Only the bytes of the commands that succeed count for the share."""
    wait_for_idle_links()
    before, began = bytes_on_client_links(), time.monotonic()
    with running(commands) as jobs:
        successes = count_successes(jobs)
    capacity = (time.monotonic() - began) * mbit * 1e6 / 8
    if successes < len(jobs):
        print(f"{len(jobs) - successes} of {len(jobs)} streams have failed or not ended", file=sys.stderr)
    return {
        "share": successes * bytes_each / capacity,
        "wire_ratio": (bytes_on_client_links() - before) / (len(jobs) * bytes_each),
    }


def measure_small_reads() -> Figures:
    times: list[float] = []
    wait_for_idle_links()
    with running([f"cat m13/large{n}" for n in range(STREAMS_PER_CLIENT)]) as jobs:
        time.sleep(1)
        while len(times) < SMALL_READS and any(job.poll() is None for job in jobs):
            began = time.monotonic()
            Path(f"m13/small{len(times)}/file").read_bytes()
            times.append(time.monotonic() - began)
            time.sleep(0.3)
        count_successes(jobs)
    return {"ms": 1000 * statistics.median(times), "max_ms": 1000 * max(times)} if times else {}


def measure(mbit: int) -> Iterator[tuple[str, Figures]]:
    # The files grow with the rate, so that a test takes about the same time at each.
    short = max(1, mbit // 25) << 20
    medium, long = 2 * short, 16 * short
    run(f"head -c {long} /dev/urandom > long; head -c {medium} long > medium; head -c {short} long > short")
    for n in range(READERS):
        run(f"dd if=medium of=m11/large{n} bs=1M conv=fsync")
    # Each small file has a directory of its own, so that no mount fetches it ahead.
    for n in range(SMALL_READS):
        run(f"mkdir m11/small{n}; dd if=short of=m11/small{n}/file bs=4K count=1 conv=fsync")
    limit_links(mbit)

    dd = "dd bs=1M conv=fsync status=none"
    readers = [f"cat m14/large{n} | cmp - medium" for n in range(READERS)]
    writers = [f"{dd} if=short of=m{host}/new{host}-{n}" for host in CLIENTS for n in range(STREAMS_PER_CLIENT)]
    yield "l.write_1", measure_streams(mbit, long, [f"{dd} if=long of=m11/one"])
    yield "l.read_1", measure_streams(mbit, long, ["cat m12/one | cmp - long"])
    yield "l.small_read", measure_small_reads()
    yield "l.read_48", measure_streams(mbit, medium, readers)
    yield "l.write_64", measure_streams(mbit, short, writers)


def main() -> None:
    if os.getpid() != 1:
        sys.exit("run `compare --links MBIT`, which starts this program in new namespaces")
    system, mbit, home, out, seconds = sys.argv[1:]
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"{system}: the time is over"))
    signal.alarm(int(seconds))
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=90%", "data", home], check=True)
    os.chdir(home)
    os.environ.update(HOME=home, XDG_CONFIG_HOME=f"{home}/config")
    points = [f"{home}/m{host}" for host in CLIENTS]
    for point in points:
        Path(point).mkdir()

    try:
        connect_hosts()
        {"cairn": start_cairn, "moosefs": start_moosefs}[system]()
        results = {}
        for test, figures in measure(int(mbit)):
            results[test] = {key: {"median": value} for key, value in figures.items()}
            Path(out).write_text(json.dumps(results))
    finally:
        # A program that waits for a mount would keep the namespace from ending.
        subprocess.run(["umount", "--force", "--no-canonicalize", *points], capture_output=True, check=False)


if __name__ == "__main__":
    main()
