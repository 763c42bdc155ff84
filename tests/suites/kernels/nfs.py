"""Runs in a guest: exports a mount as the manual says, and uses it through the kernel's NFS client.

The arguments are the server, `kernel` or `ganesha`, and the version of NFS.
"""

import errno
import fcntl
import os
import random
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import until
from inside import cairn, expect, mount, report, start_smallest_cluster, with_logs

PAGE = Path(__file__).resolve().parents[3] / "docs/sharing.md"
EXPORTED, CLIENT = Path("/srv/team"), Path("/run/client")
# Seconds for which a server that has started takes only reclaimed locks. The kernel allows no less.
GRACE = 10
NFSD = Path("/proc/fs/nfsd")


def sh(command: str) -> None:
    subprocess.run(["sh", "-ec", command], check=True)


def recipe(word: str) -> str:
    """The block of the manual that contains this word, for clients on loopback."""
    blocks = re.findall(r"```\w+\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return str(next(block for block in blocks if word in block)).replace("10.0.0.0/24", "127.0.0.0/8")


def errno_of(call: Callable[[], object]) -> int | None:
    try:
        call()
    except OSError as error:
        return error.errno
    return None


def mount_team(*options: str) -> None:
    cairn("--cluster", "filer.toml", "mount", "--detach", "--allow-other", "--nfs", "--log", "/run/team.log", *options, str(EXPORTED))


def unmount_team() -> None:
    def unmounts() -> bool:
        return subprocess.run(["umount", EXPORTED], check=False, capture_output=True).returncode == 0

    until("the mount is free", unmounts, within=120, every=0.2)


def drop_caches() -> None:
    Path("/proc/sys/vm/drop_caches").write_text("2")


class KernelServer:
    name = "the kernel's server"

    def start(self) -> None:
        # The guest's root cannot be exported, so the paths of NFS 4 begin at /srv.
        root = "/srv 127.0.0.0/8(ro,fsid=0,no_subtree_check)\n"
        Path("/run/exports").write_text(root + recipe("fsid=").replace("(rw,", "(rw,no_root_squash,"))
        sh(f"exportfs -ra; rpc.nfsd --grace-time {GRACE} --lease-time {GRACE} 4")

    def stop(self) -> None:
        sh("rpc.nfsd 0; exportfs -ua; exportfs -f")


class Ganesha:
    name = "Ganesha"

    def start(self) -> None:
        text = recipe("FSAL").replace("SecType", "Squash = none; SecType")
        Path("/run/ganesha.conf").write_text(text.replace("NFSv4 {", f"NFSv4 {{ Grace_Period = {GRACE}; Lease_Lifetime = {GRACE};"))
        # Unless it can write to /tmp, Ganesha keeps locks to itself.
        command = "mount -t tmpfs none /tmp; exec ganesha.nfsd -F -f /run/ganesha.conf -L /run/ganesha.log -p /run/ganesha.pid"
        self._process = subprocess.Popen(["unshare", "--mount", "sh", "-ec", command])

    def stop(self) -> None:
        # Starting a program flushes the open files, which must happen while their server still runs.
        sh(f"kill -KILL {self._process.pid}")
        self._process.wait()


def check_programs(here: Path, beside: Path) -> None:
    """`beside` is the same directory on another mount."""
    sh(f"git clone -q /run/source {here}/clone; cd {here}/clone; git fsck --no-progress; git diff --exit-code")
    sh(f"mkdir {here}/tar; tar -C {here}/tar -xf /run/source.tar; tar -C {beside}/tar -df /run/source.tar")
    with closing(sqlite3.connect(here / "db", isolation_level=None)) as database:
        database.execute("create table t (n)")
        database.executemany("insert into t values (?)", [(n,) for n in range(10)])
    with closing(sqlite3.connect(beside / "db")) as database:
        expect(database.execute("select sum(n) from t").fetchone() == (45,), "SQLite has lost rows")
    (here / "note").touch()
    # While this descriptor exists, the server does not open the file again.
    with (here / "note").open():
        for text in ["first", "other", "a longer one", "x"]:
            (beside / "note").write_text(text)
            os.utime(beside / "note", (0, 0))
            expect((here / "note").read_text() == text, f"the client does not see {text!r}")


def check_locks(here: Path, beside: Path) -> None:
    (here / "lock").touch()
    with (here / "lock").open("r+") as one, (beside / "lock").open("r+") as other:
        for holder, waiter in [(one, other), (other, one)]:
            fcntl.lockf(holder, fcntl.LOCK_EX, 10)
            try:
                fcntl.lockf(waiter, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 9)
            except BlockingIOError:
                fcntl.lockf(holder, fcntl.LOCK_UN)
            else:
                sys.exit("two programs hold the same lock")


def check_listing(here: Path) -> None:
    """The names need several requests, between which the listed ones are deleted."""
    (here / "many").mkdir()
    for number in range(300):
        (here / "many" / f"{number:0200}").symlink_to("x")
    for entry in os.scandir(here / "many"):
        os.unlink(entry)
    (here / "many").rmdir()


def check_inherited_group(here: Path, beside: Path) -> None:
    sh(f"install -d -o 61001 -g 61002 -m 2775 {beside}/group")
    sh(f"setpriv --reuid 61001 --regid 61001 --groups 61002 setfacl -m u:61003:rx {here}/group")
    expect((beside / "group").stat().st_mode & 0o7777 == 0o2775, "an access control list has changed the mode")


def check_open_files(here: Path, beside: Path, server: KernelServer | Ganesha, options: list[str]) -> None:
    def mount_anew() -> None:
        server.stop()
        unmount_team()
        # As on another machine, the mount gets another device number.
        sh("mount -t tmpfs none $(mktemp -d)")
        mount_team(*options)
        server.start()

    (here / "a/b").mkdir(parents=True)
    directory, written = os.open(here / "a/b", os.O_RDONLY), b""
    with (here / "a/b/file").open("w+b", buffering=0) as file:
        for event in [drop_caches, lambda: cairn("mount", "--restart", str(EXPORTED)), mount_anew]:
            written += (data := random.randbytes(100_000))
            file.write(data)
            event()
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            expect(os.pread(file.fileno(), 1 << 20, 0) == written == (beside / "a/b/file").read_bytes(), "an open file has other data")
            os.mkdir(str(len(written)), dir_fd=directory)
    os.close(directory)


def check_stale_handles(here: Path, beside: Path) -> None:
    for name in ["deleted", "moved"]:
        (beside / name).write_text("secret")
        handle = os.open(here / name, os.O_PATH)
        if name == "deleted":
            (beside / name).unlink()
        else:
            (beside / name).rename(beside.parents[1] / name)
        found = errno_of(Path(f"/proc/self/fd/{handle}").read_text)
        expect(found == errno.ESTALE, f"the handle of a {name} file gives {found}")
        os.close(handle)


def check_export(server: KernelServer | Ganesha, version: str, path: str, other: Path) -> None:
    options = ["--local-locks"] if version == "3" else []
    mount_team(*options)
    server.start()
    sh(f"mount -t nfs -o vers={version} 127.0.0.1:{path} {CLIENT}")
    here, beside = CLIENT / "d", other / "team/d"
    here.mkdir()
    check_programs(here, beside)
    check_locks(here, EXPORTED / "d" if options else beside)
    check_listing(here)
    if version == "3":
        check_inherited_group(here, beside)
    report(f"NFS {version} of {server.name}: git, tar, SQLite, locks, listings, and changes by another mount")
    check_stale_handles(here, beside)
    check_open_files(here, beside, server, options)
    report(f"NFS {version} of {server.name}: open files survive dropped caches, a restart and a new mount; ESTALE for deleted ones")
    sh(f"umount {CLIENT}")
    server.stop()
    unmount_team()


def main() -> None:
    sh(f"""
        mount -t tmpfs none /var/lib/nfs; mount -t tmpfs none /srv; mount -t nfsd none {NFSD}
        mkdir -p {EXPORTED} {CLIENT} /run/rpcbind /run/source /run/rpc_pipefs /var/lib/nfs/sm /var/lib/nfs/sm.bak
        mount -t rpc_pipefs none /run/rpc_pipefs
        touch /run/exports /var/lib/nfs/etab /var/lib/nfs/rmtab; mount --bind /run/exports /etc/exports
        sysctl -q fs.leases-enable=0 fs.nfs.nlm_grace_period={GRACE}
        rpcbind; rpc.statd; rpc.mountd; nfsdcld
        cp -r {Path(__file__).parent} /run/source/files; cd /run/source; tar -cf /run/source.tar files
        git init -q -b main; git add .; git -c user.name=test -c user.email=test@localhost commit -qm files
    """)
    start_smallest_cluster()
    cairn("mkdir", "/team")
    cairn("admin", "client", "add", "filer", "--path", "/team")
    name, version = sys.argv[1:]
    path = "/team" if name == "kernel" and version != "3" else str(EXPORTED)
    check_export(KernelServer() if name == "kernel" else Ganesha(), version, path, mount("other"))


with_logs(main)
