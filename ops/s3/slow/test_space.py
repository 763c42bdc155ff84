"""A cluster whose stores are full."""

import signal

from cluster import wait_for
from sdk import MIB, Bucket, connect, status_of


def test_a_put_without_space_gets_507_until_objects_are_deleted(own_cluster, rng):
    cluster, data = own_cluster, rng.randbytes(16 * MIB)
    for server in ("cs1", "cs2", "cs3"):
        with (cluster.dir / server / "config.toml").open("a") as config:
            config.write(f"capacity_bytes = {512 * MIB}\n")
        cluster.signal(server, signal.SIGKILL)
        cluster.restart(server)
    bucket = Bucket(connect(cluster.url, cluster.key), "full")
    bucket.create_bucket()
    stored = []
    for key in map(str, range(10, 50)):
        status = status_of(lambda key=key: bucket.put(key, data))
        if status != 200:
            break
        stored.append(key)
    print(f"{status} after {len(stored)} objects")
    assert status == 507 and stored and bucket.listing() == stored
    for key in stored:
        bucket.delete(key)
    wait_for("space", lambda: status_of(lambda: bucket.put("again", data)) == 200)
