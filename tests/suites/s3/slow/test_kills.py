"""Servers die under load. An object is old or new but never torn, and a 5xx means that nothing was stored."""

import itertools
import random
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from harness import until

from sdk import Bucket, Upload, at_once, connect, etag_of, setting

KILLS = setting("KILLS", 3)
# The load ends by itself after this time.
SECONDS_MAX = 600
STORED, NOT_STORED, UNKNOWN = "stored", "5xx", "no answer"


def body(number):
    """Data that begin with their number."""
    rng = random.Random(number)
    return number.to_bytes(8, "big") + rng.randbytes(rng.choice([100, 70_000, 1_500_000]))


def number_in(data):
    number = int.from_bytes(data[:8], "big")
    assert etag_of(data) == etag_of(body(number)), f"version {number} is torn"
    return number


def outcome_of(call):
    try:
        call()
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500, error
        return NOT_STORED
    except BotoCoreError:
        return UNKNOWN
    return STORED


def write(bucket, key, number):
    if number % 3:
        bucket.put(key, body(number))
    else:
        upload = Upload(bucket, key)
        upload.complete([upload.part(1, body(number))])


class Writer:
    """Replaces one object again and again through `bucket`. After each time, `witness` looks what is there."""

    def __init__(self, key, bucket, witness):
        self.key, self.bucket, self.witness = key, bucket, witness
        self.outcomes = {0: STORED}
        self.last_stored = 0
        witness.put(key, body(0))

    def run(self, goes_on):
        for number in itertools.takewhile(lambda _: goes_on(), itertools.count(1)):
            self.outcomes[number] = outcome_of(lambda n=number: write(self.bucket, self.key, n))
            if self.outcomes[number] == STORED:
                self.last_stored = number
            else:
                time.sleep(0.05)
            self.check()

    def check(self):
        least = self.last_stored
        found = number_in(self.witness.get(self.key))
        assert self.outcomes.get(found) != NOT_STORED, f"{self.key}: {found} was stored after a 5xx"
        assert found >= least, f"{self.key} has {found} after {least} was stored"


@pytest.mark.parametrize("victim", ["gateway", "chunkserver", "leader"])
def test_kill_under_load(own_cluster, victim):
    cluster, gateway = own_cluster, own_cluster.start_gateway()
    safe = Bucket(connect(cluster.url, cluster.key), "load")
    safe.create_bucket()
    buckets = [safe, safe.through(connect(gateway.url, cluster.key))]
    writers = [Writer(f"dir/{n}", buckets[n % 2], safe) for n in range(6)]
    stop, end = Event(), time.monotonic() + SECONDS_MAX

    def goes_on():
        return not stop.is_set() and time.monotonic() < end

    def read():
        while goes_on():
            random.choice(writers).check()

    def wait_for_progress():
        def has_progressed():
            for task in tasks:
                assert not task.done(), task.result()
            return all(writer.last_stored > number + 3 for writer, number in before)

        before = [(writer, len(writer.outcomes)) for writer in writers]
        until("puts that succeed", has_progressed)

    with ThreadPoolExecutor(len(writers) + 1) as pool:
        tasks = [pool.submit(writer.run, goes_on) for writer in writers] + [pool.submit(read)]
        try:
            for turn in range(KILLS):
                wait_for_progress()
                if victim == "gateway":
                    gateway.process.kill()
                    gateway.process.wait()
                    gateway = cluster.start_gateway()
                    buckets[1].client = connect(gateway.url, cluster.key)
                else:
                    server = cluster.leader() if victim == "leader" else f"cs{turn % 3 + 1}"
                    cluster.signal(server, signal.SIGKILL)
                    wait_for_progress()
                    cluster.restart(server)
                    cluster.wait_until_healthy()
            wait_for_progress()
        finally:
            stop.set()
    for task in tasks:
        task.result()
    outcomes = [Counter(o for writer in writers[n::2] for o in writer.outcomes.values()) for n in (0, 1)]
    print(f"first gateway {dict(outcomes[0])}, second gateway {dict(outcomes[1])}")
    # Only requests at a dead gateway fail.
    assert set(outcomes[0]) == {STORED}
    assert set(outcomes[1]) == ({STORED, UNKNOWN} if victim == "gateway" else {STORED})
    cluster.run("admin", "audit")


@pytest.mark.parametrize(
    "servers", [["m1", "m2", "m3"], ["cs1", "cs2", "cs3"]], ids=["masters", "chunkservers"]
)
def test_nothing_is_stored_after_a_5xx_while_servers_hang(own_cluster, servers):
    """The servers go on only when all requests have ended, and then find what was sent to them."""
    cluster = own_cluster
    bucket = Bucket(connect(cluster.url, cluster.key), "load")
    bucket.create_bucket()
    outcomes, end = {}, time.monotonic() + SECONDS_MAX

    def put_until_failure(first):
        for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count(first, 16)):
            outcomes[number] = outcome_of(lambda n=number: bucket.put(str(n), body(n)))
            if outcomes[number] != STORED:
                return

    def hang():
        until("puts", lambda: len(outcomes) > 50)
        for server in servers:
            cluster.signal(server, signal.SIGSTOP)

    try:
        at_once(hang, *(lambda n=n: put_until_failure(n) for n in range(16)))
    finally:
        for server in servers:
            cluster.signal(server, signal.SIGCONT)
    cluster.wait_until_healthy()
    until("a put that succeeds", lambda: outcome_of(lambda: bucket.put("0", body(0))) == STORED)
    stored = {number_in(bucket.get(key)) for key in bucket.listing()}
    print(
        dict(
            Counter(f"{outcome}, {'there' if n in stored else 'missing'}" for n, outcome in outcomes.items())
        )
    )
    for number, outcome in outcomes.items():
        assert outcome == UNKNOWN or (number in stored) == (outcome == STORED), (number, outcome)
