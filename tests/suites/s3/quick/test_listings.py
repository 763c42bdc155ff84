"""Both kinds of listing against a sorted list, with every size of page."""

import pytest

from sdk import Bucket, Upload

# Directory `a` sorts as `a/`: after `a-b` and `a.b`, and before `a0`.
KEYS = sorted(
    [
        "a-b",
        "a.b/c",
        "a.b.c",
        "a/",
        "a/a",
        "a/b-/x",
        "a/b/c",
        "a/b/d/e",
        "a/b0",
        "a0",
        "b c/d+e",
        "b-c-d",
        "e/",
        "z",
        "ä/ö",
    ]
)
METHODS = ["list_objects", "list_objects_v2"]


def expected(keys, prefix="", delimiter="", after=""):
    def item(key):
        head, found, _ = key[len(prefix) :].partition(delimiter or "\0")
        return prefix + head + found

    return sorted({item(key) for key in keys if key.startswith(prefix) and key > after})


@pytest.fixture(scope="module")
def listed(s3):
    bucket = Bucket(s3, "listed")
    bucket.create_bucket()
    for key in KEYS:
        bucket.put(key)
    Upload(bucket, "unfinished").part(1, b"x")
    return bucket


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("delimiter", ["", "/", "-", "/b"])
def test_pages_of_any_size_have_each_item_once(listed, method, delimiter):
    wanted = expected(KEYS, delimiter=delimiter)
    for size in range(1, len(wanted) + 2):
        pages = list(listed.pages(method, Delimiter=delimiter, MaxKeys=size))
        assert [key for page in pages for key in page] == wanted, size
        assert all(len(page) == size for page in pages[:-1]) and len(pages[-1]) <= size


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("delimiter", ["", "/"])
def test_any_text_is_a_prefix(listed, method, delimiter):
    prefixes = {key[:length] for key in KEYS for length in range(1, len(key) + 1)}
    for prefix in sorted(prefixes | {"/", "a//", "../", "z/", "none/", ".", ".cairn-uploads/", "x" * 300}):
        found = listed.listing(method, Prefix=prefix, Delimiter=delimiter, MaxKeys=3)
        assert found == expected(KEYS, prefix, delimiter), prefix


@pytest.mark.parametrize(("method", "name"), [(METHODS[0], "Marker"), (METHODS[1], "StartAfter")])
def test_a_listing_starts_after_any_text(listed, method, name):
    for after in [*KEYS, "a", "a.", "a/b", "a/b/", "a/b/d/", "a//", "b", "z/x", "😀"]:
        assert listed.listing(method, **{name: after}) == expected(KEYS, after=after), after
        assert listed.listing(method, Prefix="a/b", **{name: after}) == expected(KEYS, "a/b", after=after), (
            after
        )


def test_a_page_counts_its_items(listed):
    page = listed.list_objects_v2(Delimiter="/", MaxKeys=4)
    assert (page["KeyCount"], page["MaxKeys"], page["IsTruncated"]) == (4, 4, True)
    assert listed.list_objects_v2(MaxKeys=0)["KeyCount"] == 0


def test_a_listing_goes_on_through_another_gateway_after_its_keys_are_deleted(bucket, twin):
    for key in KEYS:
        bucket.put(key)
    seen, token = [], {}
    for turn in range(len(KEYS)):
        page = (bucket, twin)[turn % 2].list_objects_v2(MaxKeys=2, **token)
        for item in page.get("Contents", []):
            seen.append(item["Key"])
            bucket.delete(item["Key"])
        if not page["IsTruncated"]:
            break
        token = {"ContinuationToken": page["NextContinuationToken"]}
    assert seen == KEYS and bucket.listing() == []


def test_random_keys(bucket, rng):
    def name():
        return "a" + "".join(rng.choices("-.0a", k=rng.randrange(3)))

    drawn = {"/".join(name() for _ in range(rng.randint(1, 3))) for _ in range(60)}
    keys = [key for key in sorted(drawn) if not any(other.startswith(f"{key}/") for other in drawn)]
    for key in keys:
        bucket.put(key)
    for _ in range(25):
        prefix, delimiter = rng.choice(keys)[: rng.randrange(5)], rng.choice(["", "/", ".", "a/"])
        found = bucket.listing(
            rng.choice(METHODS), Prefix=prefix, Delimiter=delimiter, MaxKeys=rng.randint(1, 9)
        )
        assert found == expected(keys, prefix, delimiter), (prefix, delimiter)


def test_a_page_has_1000_keys_at_most(cluster, bucket, tmp_path):
    keys = [f"{n:04}" for n in range(1001)]
    for key in keys:
        (tmp_path / key).touch()
    cluster.run("put", "-r", f"{tmp_path}/.", bucket.path)
    assert (
        list(bucket.pages(MaxKeys=5000)) == list(bucket.pages("list_objects")) == [keys[:1000], keys[1000:]]
    )
