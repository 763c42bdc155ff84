"""A cluster whose stores are full or down."""

import signal

from harness import until

from sdk import MIB, Bucket, connect, refused, status_of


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
    until("space", lambda: status_of(lambda: bucket.put("again", data)) == 200)


def test_a_put_without_chunkservers_gets_503_until_they_return(own_cluster):
    cluster, servers = own_cluster, ("cs1", "cs2", "cs3")
    bucket = Bucket(connect(cluster.url, cluster.key), "down")
    bucket.create_bucket()
    for server in servers:
        cluster.signal(server, signal.SIGKILL)
    until("the end of all leases", lambda: not any(s["up"] for s in cluster.json("admin", "servers")))
    with refused(503, "ServiceUnavailable", "too few chunkservers"):
        bucket.put("a", b"x")
    assert bucket.listing() == []
    for server in servers:
        cluster.restart(server)
    until("chunkservers", lambda: status_of(lambda: bucket.put("a", b"x")) == 200)
