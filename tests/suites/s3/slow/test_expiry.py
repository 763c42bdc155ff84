"""A rule searches BUCKET_KEYS objects, and then deletes them. With `-s`, this prints the times of other requests."""

import time

from test_scale import tree

from sdk import Bucket, connect

# The masters free the inodes of deleted files after a minute.
FREED_AFTER = 70


def probe(what, bucket, is_over):
    """Puts empty objects, each of which is one entry of the masters' log."""
    began, times = time.monotonic(), []
    while not is_over(time.monotonic() - began):
        assert time.monotonic() - began < 1800, what
        for _ in range(50):
            sent = time.monotonic()
            bucket.put("probe")
            times.append((time.monotonic() - sent) * 1000)
    times.sort()
    figures = f"median {times[len(times) // 2]:.1f}, p99 {times[len(times) * 99 // 100]:.1f}, longest {times[-1]:.0f}"
    print(f"{what}: {time.monotonic() - began:.0f} s; ms for a put: {figures}")


def test_a_large_bucket_expires_without_an_election(own_cluster, fuse):
    def expire(prefix):
        rule = {"Status": "Enabled", "Prefix": prefix, "Expiration": {"Date": "2020-01-01"}}
        large.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})

    def term():
        return own_cluster.json("admin", "status")[0]["term"]

    large, other = (Bucket(connect(own_cluster.url, own_cluster.key), name) for name in ["large", "other"])
    large.create_bucket()
    other.create_bucket()
    print(len(tree(own_cluster, large, None)), "objects")
    first_term = term()
    probe("without a rule", other, lambda seconds: seconds > 30)
    for what, prefix in [("search", "last"), ("expiry", "")]:
        large.put("last")
        expire(prefix)
        probe(what, other, lambda _: not large.listing(Prefix="last"))
        large.delete_bucket_lifecycle()
    probe("afterwards", other, lambda seconds: seconds > FREED_AFTER)
    assert [key for key in large.listing() if not key.endswith("/")] == []
    assert term() == first_term
