"""Lifecycle rules: they come back as they were set, bad ones change nothing, and objects expire."""

import ctypes
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from botocore.exceptions import ClientError
from harness import CAIRN, until
from harness.wire import Request

from sdk import Upload, connect, refused

DAY = 24 * 3600
# FALLOC_FL_PUNCH_HOLE, with FALLOC_FL_KEEP_SIZE.
PUNCH_HOLE = 3
PAST = {"Date": datetime(2020, 1, 1, tzinfo=UTC)}
TAG = {"Key": "a&b", "Value": "<ä = +>"}


def rule(name="rule", **fields):
    return {"ID": name, "Status": "Enabled", **({} if "Prefix" in fields else {"Filter": {}}), **fields}


def set_rules(bucket, *rules):
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})


def rules_of(bucket):
    return bucket.get_bucket_lifecycle_configuration()["Rules"]


def test_rules_come_back_through_any_gateway_until_they_are_removed(bucket, twin):
    conditions = {"Prefix": " a", "Tags": [TAG], "ObjectSizeGreaterThan": 0, "ObjectSizeLessThan": 9}
    rules = [
        rule("<1>", Prefix="logs/", Expiration={"Days": 3}, Status="Disabled"),
        rule("2", Filter={"And": conditions}, Expiration=PAST),
        rule("3", Filter={"Tag": TAG}, Expiration={"ExpiredObjectDeleteMarker": True}),
        *(rule(f"r{n}", AbortIncompleteMultipartUpload={"DaysAfterInitiation": 2}) for n in range(997)),
    ]
    set_rules(bucket, *rules)
    with refused(400, "InvalidArgument", "1000 rules"):
        set_rules(bucket, *rules, rule(Expiration=PAST))
    assert rules_of(twin) == rules
    twin.delete_bucket_lifecycle()
    with refused(404, "NoSuchLifecycleConfiguration"):
        rules_of(bucket)


def test_the_form_of_rules_and_their_header_come_back(bucket, twin):
    size = "TransitionDefaultMinimumObjectSize"
    usual = rule("usual", Filter={"Prefix": "a"}, Expiration={"Days": 3})
    single = rule("single", Filter={"And": {"Prefix": "a"}}, Expiration={"Days": 3})
    marker = rule("marker", Expiration={"Days": 3, "ExpiredObjectDeleteMarker": False})
    for rules, header in [([single, usual, marker], {size: "varies_by_storage_class"}), ([usual], {})]:
        put = bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules}, **header)
        got = twin.get_bucket_lifecycle_configuration()
        assert got["Rules"] == rules
        assert put[size] == got[size] == header.get(size, "all_storage_classes_128K")
    with refused(400, "InvalidArgument", "small"):
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules}, **{size: "small"})


def test_a_tag_without_a_value_selects_only_empty_tags(cluster, bucket):
    bucket.put("a", Tagging="old=no")
    bucket.put("b", Tagging="old=")
    body = (
        b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Tag><Key>old</Key></Tag></Filter>"
        b"<Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>"
    )
    request = Request(cluster.url, cluster.key, "PUT", bucket.path, query={"lifecycle": ""})
    assert request.send(body).status == 200
    assert rules_of(bucket)[0]["Filter"] == {"Tag": {"Key": "old"}}
    until("the expiry", lambda: "b" not in bucket.listing())
    assert bucket.listing() == ["a"]


DAYS = "<Expiration><Days>1</Days></Expiration>"


@pytest.mark.parametrize(
    ("inner", "status", "word"),
    [
        (DAYS, 400, "Filter"),
        ("<Filter/>", 400, "needs an Expiration"),
        (f"<Filter>logs/</Filter>{DAYS}", 400, "logs/"),
        (f"<Filter>logs/<Prefix/></Filter>{DAYS}", 400, "logs/"),
        (f"{DAYS}<Filter/>logs/", 400, "logs/"),
        (f'<Filter Prefix="logs/"/>{DAYS}', 400, "attribute"),
        (f"<Filter><Suffix>.tmp</Suffix></Filter>{DAYS}", 400, "Suffix"),
        (f"<Filter><Prefix>a</Prefix><And><Prefix/></And></Filter>{DAYS}", 400, "repeated"),
        (f"<Prefix>a</Prefix><Filter/>{DAYS}", 400, "either"),
        (f"<Filter><Tag><Value>a</Value></Tag></Filter>{DAYS}", 400, "Key"),
        (f"<Filter><ObjectSizeLessThan>-1</ObjectSizeLessThan></Filter>{DAYS}", 400, "-1"),
        ("<Filter/><Expiration><Days>0</Days></Expiration>", 400, "positive"),
        ("<Filter/><Expiration><Date>0001-01-01T00:00:00Z</Date></Expiration>", 400, "after 1970"),
        (
            "<Filter/><Expiration><Days>9</Days><Date>2020-01-01T00:00:00Z</Date></Expiration>",
            400,
            "only one",
        ),
        (f"<Filter/>{DAYS}<Transition><Days>1</Days></Transition>", 501, "Transition"),
        ("<Filter/><NoncurrentVersionExpiration/>", 501, "NoncurrentVersionExpiration"),
    ],
)
def test_a_bad_rule_is_named_and_changes_nothing(cluster, bucket, inner, status, word):
    set_rules(bucket, old := rule(Expiration={"Days": 7}))
    body = f"<LifecycleConfiguration><Rule><Status>Enabled</Status>{inner}</Rule></LifecycleConfiguration>"
    answer = Request(cluster.url, cluster.key, "PUT", bucket.path, query={"lifecycle": ""}).send(
        body.encode()
    )
    assert answer.status == status and word in answer.body.decode()
    assert rules_of(bucket) == [old]


def test_objects_and_uploads_expire_after_their_gateway_has_gone(cluster, bucket, mounted):
    gateway = cluster.start_gateway("--trash")
    set_rules(
        bucket.through(connect(gateway.url, cluster.key)),
        rule("age", Prefix="logs/", Expiration={"Days": 3}),
        rule("tag", Filter={"Tag": TAG}, Expiration=PAST),
        rule("uploads", AbortIncompleteMultipartUpload={"DaysAfterInitiation": 1}),
    )
    gateway.process.terminate()
    gateway.process.wait()
    new, old = (mounted / ".cairn-uploads" / Upload(bucket, "large").id for _ in range(2))
    old = old.rename(old.with_name("0" * 32))
    for key, days in {"logs/young": 2, "other": 9, "tagged": 0, "logs/old/a": 4}.items():
        bucket.put(key, b"data")
        os.utime(mounted / key, (0, time.time() - days * DAY))
    bucket.put_object_tagging(Key="tagged", Tagging={"TagSet": [TAG]})
    until(
        "the expiry",
        lambda: not any(path.exists() for path in [old, mounted / "logs/old", mounted / "tagged"]),
    )
    assert bucket.listing() == ["logs/young", "other"] and new.exists()
    bucket.delete_bucket_lifecycle()
    cluster.run("undelete", f"{bucket.path}/logs/old/a")
    assert bucket.get("logs/old/a") == b"data"


def test_a_key_for_a_part_of_the_bucket_cannot_touch_its_rules(cluster, bucket):
    bucket.put("own/a")
    set_rules(bucket, rule(Expiration={"Days": 7}))
    part = bucket.through(connect(cluster.url, cluster.add_key("part", f"{bucket.path}/own")))
    for call in [lambda: set_rules(part, rule(Prefix="own/", Expiration=PAST)), part.delete_bucket_lifecycle]:
        with refused(403, "AccessDenied"):
            call()


def test_a_bucket_with_only_directories_is_deleted_with_its_rules(bucket, mounted):
    (mounted / "a/b/c").mkdir(parents=True)
    (mounted / "a/link").symlink_to("b")
    set_rules(bucket, rule(Expiration=PAST))
    Upload(bucket, "large").part(1, b"part")
    with refused(409, "BucketNotEmpty", "symlink"):
        bucket.delete_bucket()
    (mounted / "a/link").unlink()
    bucket.delete_bucket()
    bucket.create_bucket()
    assert os.listdir(mounted) == []
    with refused(404, "NoSuchLifecycleConfiguration"):
        rules_of(bucket)


def test_an_old_file_stays_while_a_program_extends_it(bucket, mounted):
    for name in ["appended", "buffered", "idle"]:
        (mounted / name).write_text("old")
        os.utime(mounted / name, (0, 0))
    with (mounted / "appended").open("ab", 0) as appended, (mounted / "buffered").open("r+b", 0) as buffered:
        for file in [appended, buffered]:
            os.pwrite(file.fileno(), b" new", 3)
        set_rules(bucket, rule(Expiration={"Days": 1}))
        until("the expiry", lambda: not (mounted / "idle").exists())
    assert [bucket.get(key) for key in bucket.listing()] == [b"old new"] * 2


def test_an_old_file_stays_if_a_hole_is_punched_before_a_write(bucket, mounted):
    for key in ["a", "idle"]:
        (mounted / key).write_bytes(bytes(9))
        os.utime(mounted / key, (0, 0))
    with (mounted / "a").open("r+b", 0) as file:
        # Closing any descriptor would report the writes, so no other program can make this call.
        assert ctypes.CDLL(None).fallocate(file.fileno(), PUNCH_HOLE, ctypes.c_long(0), ctypes.c_long(9)) == 0
        file.write(b"new")
        set_rules(bucket, rule(Expiration={"Days": 1}))
        until("the expiry", lambda: not (mounted / "idle").exists())
    assert bucket.get("a") == b"new" + bytes(6)


def test_the_masters_know_of_a_record_in_an_old_file_when_it_is_confirmed(cluster, bucket, mounted):
    cluster.run("put", "-", f"{bucket.path}/log", data=b"old\n")
    os.utime(mounted / "log", (0, 0))
    command = [CAIRN, "--cluster", cluster.dir, "--json", "append", "--lines", f"{bucket.path}/log"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as appender:
        appender.stdin.write(b"new\n")
        assert appender.stdout.readline()
        appender.kill()
    assert bucket.head("log")["LastModified"] > PAST["Date"]


def test_an_object_stays_if_its_tags_were_removed_in_time(bucket, mounted):
    def is_kept(key):
        try:
            bucket.delete_object_tagging(Key=key)
        except ClientError as error:
            assert error.response["Error"]["Code"] == "NoSuchKey"
            return False
        return True

    keys = [f"{number:03}" for number in range(300)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: bucket.put(key, Tagging="a=b"), [*keys, "last"]))
        set_rules(bucket, rule(Filter={"Tag": {"Key": "a", "Value": "b"}}, Expiration=PAST))
        kept = {key for key, stays in zip(keys, pool.map(is_kept, keys), strict=True) if stays}
    until("the expiry", lambda: not (mounted / "last").exists())
    assert kept <= set(bucket.listing())


def test_a_writer_with_buffered_data_notices_that_another_machine_has_set_the_time(cluster, bucket, mounted):
    other = cluster.mount("--root", bucket.path).point
    for key in ["a", "idle"]:
        cluster.run("put", "-", f"{bucket.path}/{key}", data=b"old")
    with (mounted / "a").open("r+b", 0) as file:
        file.write(b"n")
        for key in ["a", "idle"]:
            os.utime(other / key, (0, 0))
        os.fstat(file.fileno())
        file.write(b"ew")
        set_rules(bucket, rule(Expiration={"Days": 1}))
        until("the expiry", lambda: not (mounted / "idle").exists())
    assert bucket.get("a") == b"new"


def test_a_file_that_became_old_while_it_was_open_stays_if_it_is_written(bucket, mounted):
    for key in ["a", "idle"]:
        bucket.put(key, b"old")
    with (mounted / "a").open("r+b", 0) as file:
        file.write(b"o")
        os.fsync(file.fileno())
        for key in ["a", "idle"]:
            os.utime(mounted / key, (0, 0))
        os.pwrite(file.fileno(), b"new", 0)
        set_rules(bucket, rule(Expiration={"Days": 1}))
        until("the expiry", lambda: not (mounted / "idle").exists())
    assert bucket.get("a") == b"new"


@pytest.mark.parametrize("is_object", [False, True])
def test_an_announced_append_follows_a_truncation_by_another_machine(cluster, bucket, mounted, is_object):
    if is_object:
        bucket.put("log", b"old lines")
    else:
        cluster.run("put", "-", f"{bucket.path}/log", data=b"old lines")
        os.utime(mounted / "log", (0, 0))
    other = cluster.mount("--root", bucket.path).point
    with (mounted / "log").open("ab", 0) as file:
        os.truncate(other / "log", 0)
        file.write(b"new")
    assert bucket.get("log") == b"new"


def test_an_administrator_finds_and_removes_rules(cluster, bucket):
    set_rules(bucket, rule(Expiration=PAST))
    assert (
        f"set the lifecycle of {bucket.path} to 1 rule for the S3 key"
        in cluster.run("admin", "events").decode()
    )
    assert cluster.json("admin", "policy", bucket.path)[0]["lifecycle_rules"] == 1
    cluster.run("admin", "policy", bucket.path, "--inherit")
    assert f"removed the lifecycle of {bucket.path}" in cluster.run("admin", "events").decode()
    with refused(404, "NoSuchLifecycleConfiguration"):
        rules_of(bucket)


def test_the_rules_of_a_bucket_that_was_moved_away_can_be_removed(cluster, bucket):
    set_rules(bucket, rule(Expiration=PAST))
    away = f"{bucket.path}-away"
    cluster.run("mkdir", away)
    cluster.run("mv", bucket.path, away + bucket.path)
    elsewhere = bucket.through(connect(cluster.start_gateway(path=away).url, cluster.add_key("away", away)))
    assert rules_of(elsewhere) == [rule(Expiration=PAST, Status="Disabled")]
    elsewhere.delete_bucket_lifecycle()
    cluster.run("mv", away + bucket.path, bucket.path)
    with refused(404, "NoSuchLifecycleConfiguration"):
        rules_of(bucket)
