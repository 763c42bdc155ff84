"""Samba with the configuration of the manual, and two users."""

import fcntl
import re
import subprocess
from pathlib import Path

import pytest
import smbclient
from harness import until
from smbprotocol.exceptions import SMBResponseException
from smbprotocol.open import LockFlags, SMB2LockElement

USERS = {"ann": 61001, "bob": 61002}
PASSWORD = "only-for-tests"
STATE = Path("/run/samba")
CONFIG = STATE / "smb.conf"
DENIED = "NT_STATUS_ACCESS_DENIED"


def run(program, user, *words, share="team"):
    command = [program, "-s", CONFIG, "-U", f"{user}%{PASSWORD}", f"//127.0.0.1/{share}", *words]
    done = subprocess.run(command, input="new", capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def smb(user, command, share="team"):
    return run("smbclient", user, "-c", command, share=share)


@pytest.fixture(scope="module", autouse=True)
def samba(shared, recipe):
    STATE.mkdir()
    # The users exist only in this mount namespace.
    lines = (f"{name}:x:{uid}:{uid}::/:/bin/false\n" for name, uid in USERS.items())
    (STATE / "passwd").write_text(Path("/etc/passwd").read_text() + "".join(lines))
    subprocess.run(["mount", "--bind", STATE / "passwd", "/etc/passwd"], check=True)
    places = ["private dir", "lock directory", "state directory", "cache directory"]
    options = [f"{place} = {STATE}" for place in places] + [
        f"log file = {STATE}/log",
        "interfaces = 127.0.0.1",
    ]
    nearest = ["[nearest]", "copy = team", "shadow:snapdirseverywhere = yes"]
    CONFIG.write_text("\n".join(["[global]", *options, "load printers = no", recipe("[team]"), *nearest]))
    for name in USERS:
        subprocess.run(
            ["smbpasswd", "-c", CONFIG, "-sa", name], input=f"{PASSWORD}\n" * 2, text=True, check=True
        )
    server = subprocess.Popen(["smbd", "-F", "-s", CONFIG], stdin=subprocess.DEVNULL)
    until("Samba", lambda: "blocks available" in smb("ann", "ls"))
    yield
    smbclient.reset_connection_cache()
    server.terminate()
    server.wait()


def test_users_are_kept_apart_until_an_access_control_list_admits_one(beside):
    subprocess.run(["install", "-d", "-o", "ann", "-m", "700", beside], check=True)
    file = f"{beside.name}/letter"
    smb("ann", f"put - {file}")
    assert ((beside / "letter").read_text(), (beside / "letter").owner()) == ("new", "ann")
    (beside / "letter").chmod(0o700)
    for command in [f"get {file} -", f"put - {file}2", f"ls {beside.name}/*", f"rm {file}"]:
        assert DENIED in smb("bob", command)
    # One entry is made on a mount, and the other as Windows would.
    subprocess.run(["setfacl", "-m", "u:bob:rx", beside], check=True)
    assert "letter" in smb("bob", f"ls {beside.name}/*") and DENIED in smb("bob", f"get {file} -")
    assert (
        run("smbcacls", "ann", file, "--numeric", "--add", f"ACL:S-1-22-1-{USERS['bob']}:0/0/0x120089") == ""
    )
    assert "user:bob:r--" in subprocess.check_output(["getfacl", "-p", beside / "letter"], text=True)
    assert smb("bob", f"get {file} -").startswith("new") and DENIED in smb("bob", f"put - {file}")


def test_locks_hold_against_another_mount(beside):
    def lock(file, flags):
        element = SMB2LockElement()
        element["offset"], element["length"], element["flags"] = 0, 10, flags
        file.fd.lock([element])

    exclusive = LockFlags.SMB2_LOCKFLAG_EXCLUSIVE_LOCK | LockFlags.SMB2_LOCKFLAG_FAIL_IMMEDIATELY
    beside.chmod(0o777)
    path = f"//127.0.0.1/team/{beside.name}/db"
    with (
        smbclient.open_file(path, "w+b", buffering=0, username="ann", password=PASSWORD) as remote,
        (beside / "db").open("r+b", buffering=0) as local,
    ):
        lock(remote, exclusive)
        remote.write(b"by SMB")
        with pytest.raises(BlockingIOError):
            fcntl.lockf(local, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 9)
        lock(remote, LockFlags.SMB2_LOCKFLAG_UNLOCK)
        fcntl.lockf(local, fcntl.LOCK_EX, 1, 9)
        assert local.read() == b"by SMB"
        with pytest.raises(SMBResponseException, match="(?i)0xc0000055"):
            lock(remote, exclusive)


def test_the_quota_is_the_size_of_the_share(cluster, beside):
    cluster.run("admin", "quota", "/team", "--bytes", "1GiB")
    assert "1048576 blocks of size 1024" in smb("ann", "ls")
    beside.chmod(0o777)
    cluster.run("admin", "quota", f"/team/{beside.name}", "--bytes", "1")
    assert "NT_STATUS_DISK_FULL" in smb("ann", f"put /bin/bash {beside.name}/large")


def test_snapshots_are_previous_versions_in_a_subdirectory(cluster, shared, beside):
    (beside / "letter").write_text("first")
    (beside / "private").touch(0o600)
    cluster.run("snapshot", "create", "/team", "manual-2020-01-02-03-04-05")
    (beside / "letter").write_text("second")
    cluster.run("snapshot", "schedule", "/team", "--weekly", "1")
    until("a scheduled snapshot", lambda: list(shared.glob(".snapshot/weekly-*")))
    # This one returns when all stores know of both.
    cluster.run("snapshot", "create", "/team", "another-name")
    (beside / "letter").write_text("third")
    file = f"{beside.name}/letter"
    for share in ["team", "nearest"]:
        versions = sorted(re.findall(r"^@GMT\S+", smb("ann", f"allinfo {file}", share), re.MULTILINE))
        texts = [smb("ann", f"get {version}/{file} -", share).partition("getting")[0] for version in versions]
        assert texts == ["first", "second"]
        assert DENIED in smb("ann", f"get {versions[0]}/{beside.name}/private -", share)
    assert list((shared / beside.name / ".snapshot").iterdir()) == [], "other programs get an empty list"
