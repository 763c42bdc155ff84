"""File handles and listings, through the system calls by which an NFS server uses them."""

import ctypes
import errno
import os
import resource
import signal
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest
from harness import until

LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100
# The length and type of a handle, the halves of its inode number, and its generation.
HANDLE = struct.Struct("5I")


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def as_server(call):
    """Makes a call in a thread that no mount has seen, while this process has the name of an NFS server."""
    name = Path("/proc/self/comm")
    name.write_text("nfsd")
    try:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(call).result()
    finally:
        name.write_text("pytest")


def handle_of(path):
    handle = ctypes.create_string_buffer(HANDLE.pack(12, 0, 0, 0, 0), HANDLE.size)
    checked(LIBC.name_to_handle_at(AT_FDCWD, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0))
    return handle.raw


@contextmanager
def closing(descriptor):
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def opened(point, handle):
    with closing(os.open(point, os.O_RDONLY)) as mount:
        return closing(checked(LIBC.open_by_handle_at(mount, handle, os.O_RDONLY)))


def read(point, handle):
    """The text of a file, the names in a directory, or the name of the error."""

    def call():
        with opened(point, handle) as file:
            return os.listdir(file) if os.path.isdir(file) else os.read(file, 99).decode()

    try:
        return as_server(call)
    except OSError as error:
        return errno.errorcode[error.errno]


def forget_names(point):
    subprocess.run(["mount", "-i", "-o", "remount", point], check=True)


@pytest.mark.parametrize("options", [[], ["--nfs"]])
def test_a_handle_outlives_names_workers_and_mounts(cluster, beside, options):
    mounts = [cluster.mount(*options, "--root", f"/team/{beside.name}") for _ in range(2)]
    first, second = (mount.point for mount in mounts)
    (first / "a/b").mkdir(parents=True)
    (first / "a/b/file").write_text("old")
    cluster.run("snapshot", "create", f"/team/{beside.name}", "s")
    (first / "a/b/file").write_text("new")
    handles = [handle_of(first / name) for name in ["a/b/file", "a/b", ".snapshot/s/a/b/file"]]
    for event in [
        lambda: forget_names(first),
        lambda: (beside / "a/b").rename(beside / "c"),
        lambda: cluster.run("mount", "--restart", first),
        mounts[0].crash_worker,
    ]:
        event()
        for point in [first, second]:
            assert [read(point, handle) for handle in handles] == ["new", ["file"], "old"]


@pytest.mark.parametrize("is_limited", [False, True])
def test_a_handle_leads_neither_out_of_the_root_nor_into_the_trash(cluster, whole, beside, is_limited):
    mount = cluster.mount("--nfs", client="filer") if is_limited else cluster.mount("--nfs", "--root", "/team")
    point = mount.point
    path, outside = f"/team/{beside.name}", whole / f"outside-{beside.name}"
    for directory in [outside, *(beside / name for name in ["kept", "moved", "tree"])]:
        directory.mkdir()
        (directory / "file").write_text("secret")
    cluster.run("snapshot", "create", f"/{outside.name}", "s")
    names = ["kept/file", "moved", "moved/file", "tree", "tree/file"]
    handles = [handle_of(point / beside.name / name) for name in names]
    handles += map(handle_of, [outside, outside / "file", outside / ".snapshot/s/file", whole / "team"])
    cluster.run("rm", "-r", f"{path}/kept/file", f"{path}/tree")
    (beside / "moved").rename(outside / "moved")
    (beside / "kept/file").write_text("another file")
    for _ in range(2):
        assert {str(read(point, handle)) for handle in handles} == {"ESTALE"}
        forget_names(point)


def test_a_directory_that_the_kernel_still_caches_cannot_be_changed_outside_the_root(cluster, whole, beside):
    point, outside = cluster.mount("--root", "/team").point, whole / f"outside-{beside.name}"
    (beside / "inner").mkdir()
    (beside / "inner/file").touch()
    with closing(os.open(point / beside.name / "inner", os.O_RDONLY)) as inner:
        beside.rename(outside)
        for change in [
            lambda: os.unlink("file", dir_fd=inner),
            lambda: os.rename("file", point / "stolen", src_dir_fd=inner),
            lambda: os.mkdir("new", dir_fd=inner),
            lambda: os.setxattr(inner, "user.a", b"b"),
        ]:
            # A local program can still use the directory, and refreshes the kernel's caches.
            os.stat("file", dir_fd=inner)
            with pytest.raises(OSError, match="Stale"):
                as_server(change)
    assert os.listdir(outside / "inner") == ["file"]


def test_a_symbolic_link_that_the_kernel_still_caches_cannot_be_read_outside_the_root(shared, whole, beside):
    (beside / "link").symlink_to("target")
    with closing(os.open(shared / beside.name / "link", os.O_PATH | os.O_NOFOLLOW)) as link:
        assert as_server(lambda: os.readlink("", dir_fd=link)) == "target"
        beside.rename(whole / f"outside-{beside.name}")
        with pytest.raises(OSError, match="Stale"):
            as_server(lambda: os.readlink("", dir_fd=link))


def test_a_handle_is_not_stale_while_the_masters_are_down(cluster, beside):
    (beside / "file").write_text("valid")
    point, handle = cluster.mount("--nfs", "--wait", "3", client="filer").point, handle_of(beside / "file")
    with closing(os.open(point, os.O_RDONLY)) as mount:
        cluster.signal("m1", signal.SIGSTOP)
        try:
            with pytest.raises(OSError) as failure:
                as_server(lambda: checked(LIBC.open_by_handle_at(mount, handle, os.O_RDONLY)))
        finally:
            cluster.signal("m1", signal.SIGCONT)
    cluster.wait_until_healthy()
    assert failure.value.errno == errno.ENOMEM
    assert read(point, handle) == "valid"


def test_a_server_gets_no_old_data_with_attributes_that_a_program_has_fetched(shared, beside):
    def write(text):
        with (beside / "file").open("r+") as file:
            file.write(text)
        os.utime(beside / "file", (7, 7))

    (beside / "file").touch()
    write("0")
    path = shared / beside.name / "file"
    with closing(as_server(lambda: os.open(path, os.O_RDONLY))) as file:
        for text in "12345":
            write(text)
            path.stat()
            found = as_server(lambda: (os.fstat(file).st_ctime_ns, os.pread(file, 9, 0).decode()))
            assert found == ((beside / "file").stat().st_ctime_ns, text)


def test_the_number_of_an_inode_is_not_enough_for_a_handle(shared, beside):
    for name in ["known", "secret"]:
        (beside / name).write_text(name)
    known, secret = (HANDLE.unpack(handle_of(beside / name)) for name in ["known", "secret"])
    found = [read(shared, HANDLE.pack(*secret[:4], generation)) for generation in [0, known[4], secret[4]]]
    assert found == ["ESTALE", "ESTALE", "secret"]


@pytest.mark.parametrize("options", [[], ["--write-behind"]])
def test_other_mounts_keep_the_handles_that_overlayfs_has_stored(cluster, beside, options):
    handle = handle_of(cluster.mount(*options, client="filer").point / beside.name)
    assert HANDLE.unpack(handle)[2:] == (*divmod(beside.stat().st_ino, 2**32), 0)


def page_after(directory, cookie):
    """Opens a directory anew, and returns some names and the position after them."""
    buffer, names, at = ctypes.create_string_buffer(1024), [], 0
    with closing(os.open(directory, os.O_RDONLY)) as descriptor:
        os.lseek(descriptor, cookie, os.SEEK_SET)
        length = checked(LIBC.getdents64(descriptor, buffer, len(buffer)))
    while at < length:
        _, cookie, size = struct.unpack_from("QqH", buffer, at)
        names.append(buffer.raw[at + 19 :].partition(b"\0")[0].decode())
        at += size
    return [name for name in names if name not in [".", ".."]], cookie


def test_a_listing_continues_after_deletions_and_on_another_mount(cluster, shared, beside):
    names, listed, cookie = [f"{number:03}" for number in range(200)], [], 0
    for name in names:
        (beside / name).mkdir()
    second, third = (cluster.mount(client="filer").point for _ in range(2))
    # The second mount has to search for the last name, and the third finds it deleted.
    for step, point in enumerate([shared, shared, second, *[third] * 5]):
        page, cookie = as_server(lambda point=point, cookie=cookie: page_after(point / beside.name, cookie))
        listed += page
        for name in listed[: -1 if step == 1 else None]:
            if (beside / name).exists():
                (beside / name).rmdir()
    assert listed == names


def test_writes_and_attributes_of_a_server_survive_the_end_of_its_mount(cluster, beside):
    mount = cluster.mount(client="filer")
    point = mount.point
    worker = mount.worker()

    def write():
        file = os.open(point / beside.name / "file", os.O_CREAT | os.O_RDWR, 0o644)
        os.write(file, b"data")
        os.fchmod(file, 0o664)
        mount.process.kill()
        os.kill(worker, 9)
        return file

    file = as_server(write)
    with pytest.raises(OSError):
        os.close(file)
    assert ((beside / "file").read_text(), (beside / "file").stat().st_mode & 0o777) == ("data", 0o664)


def test_a_write_of_a_server_is_durable_if_the_mount_cannot_read_its_name(cluster, beside):
    mount = cluster.mount("--nfs", client="filer")
    point = mount.point
    worker, file = mount.worker(), os.open(point / beside.name / "file", os.O_CREAT | os.O_RDWR)
    # The first write opens the connections.
    as_server(lambda: os.write(file, b"one"))
    resource.prlimit(worker, resource.RLIMIT_NOFILE, (3, 3))
    as_server(lambda: os.write(file, b"two"))
    mount.kill()
    with pytest.raises(OSError):
        os.close(file)
    assert (beside / "file").read_text() == "onetwo"


def test_a_paused_mount_changes_nothing_after_a_takeover(cluster, shared, beside):
    cluster.run("admin", "client", "add", beside.name, "--path", "/team")
    mount = cluster.mount("--nfs", client=beside.name)
    point = mount.point
    (beside / "file").touch()
    # If this process had the file open, each program that it starts would wait for the paused mount.
    command = ["dd", f"of={point / beside.name}/file", "bs=3", "conv=notrunc", "oflag=sync", "status=none"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as writer:
        writer.stdin.write(b"one")
        until("the first write", lambda: (beside / "file").read_text() == "one")
        os.kill(worker := mount.worker(), signal.SIGSTOP)
        try:
            writer.stdin.write(b"old")
            cluster.run("admin", "client", "remove", beside.name)
            with (shared / beside.name / "file").open("r+") as second:
                second.write("onenew")
        finally:
            os.kill(worker, signal.SIGCONT)
    assert writer.returncode != 0 and (beside / "file").read_text() == "onenew"


def test_a_server_does_not_notice_a_crash_of_the_worker_during_its_writes(cluster, beside):
    mount = cluster.mount(client="filer")
    point, blocks, has_crashed = mount.point, [], Event()

    def write():
        with (point / beside.name / "file").open("r+b", buffering=0) as file:
            while not has_crashed.is_set():
                blocks.append(os.urandom(4096))
                file.write(blocks[-1])

    (beside / "file").touch()
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(as_server, write)
        try:
            until("some writes", lambda: len(blocks) > 3)
            mount.crash_worker()
        finally:
            has_crashed.set()
        writer.result()
    assert (beside / "file").read_bytes() == b"".join(blocks)


def test_write_behind_refuses_a_server(cluster, beside):
    refusal = cluster.attempt("mount", "--detach", "--write-behind", "-o", "nfs", beside)
    assert b"cannot be combined with --nfs" in refusal.stderr
    point = cluster.mount("--write-behind", client="filer").point
    with pytest.raises(PermissionError):
        as_server((point / beside.name / "new").mkdir)
    until("the remedy in the log", lambda: "mount without --write-behind" in point.with_suffix(".log").read_text())
    assert os.listdir(point / beside.name) == []


def test_ganesha_with_the_configuration_of_the_manual_serves_current_data(shared, beside, recipe, tmp_path):
    def fetch():
        url = f"nfs://127.0.0.1{shared}/{beside.name}/file?version=4"
        return subprocess.run(["nfs-cat", url], capture_output=True, text=True, check=False).stdout

    config = recipe("FSAL").replace("10.0.0.0/24", "127.0.0.0/8")
    (tmp_path / "conf").write_text(
        config.replace("NFSv4 {", f'NFSv4 {{ Graceless = true; RecoveryRoot = "{tmp_path}";')
    )
    (beside / "file").write_text("first")
    server = subprocess.Popen(
        ["ganesha.nfsd", "-F", "-f", tmp_path / "conf", "-L", "STDOUT", "-p", tmp_path / "pid"]
    )
    try:
        assert until("the server", fetch) == "first"
        forget_names(shared)
        (beside / "file").write_text("second")
        assert fetch() == "second"
    finally:
        server.kill()
        server.wait()
