"""How processes and threads find and use a cluster."""

import errno
import multiprocessing
import os
import re
import signal
import socket
import threading

import pytest

from cairnfs import CairnFileSystem


def test_the_cluster_is_found_as_by_the_command(fs, top, cluster, monkeypatch):
    fs.pipe(f"{top}/file", b"data")
    address = re.search(r"127[0-9.]+:\d+", (cluster / "cluster.toml").read_text())[0]
    monkeypatch.delenv("CAIRN_CLUSTER")
    monkeypatch.chdir(cluster.parent)
    names = [None, "cairn-data", "cairn-data/cluster.toml", address]
    found = [CairnFileSystem(name, skip_instance_cache=True) for name in names]
    monkeypatch.chdir(cluster)
    assert [one.cat(f"{top}/file") for one in found] == [b"data"] * len(names)
    with pytest.raises(OSError, match="CAIRN_CLUSTER"):
        CairnFileSystem(skip_instance_cache=True).exists(top)


def test_a_limited_client_stays_in_its_directory(fs, top, cairn, servers):
    fs.pipe({f"{top}/own/a": b"a", f"{top}/owner": b"secret"})
    cairn("admin", "client", "add", "limited", "--path", f"{top}/own")
    limited = CairnFileSystem(servers.home / "limited.toml")
    limited.copy(f"{top}/own/a", f"{top}/own/new/b")
    limited.pipe(f"{top}/own/new/c", b"c")
    assert limited.cat(f"{top}/own/new/*") == {f"{top}/own/new/b": b"a", f"{top}/own/new/c": b"c"}
    with pytest.raises(PermissionError):
        limited.cat_file(f"{top}/owner")
    with pytest.raises(PermissionError):
        limited.pipe(f"{top}/other", b"x")


def test_forked_children_are_clients_of_their_own(fs, top):
    fs.pipe(f"{top}/read", b"old")
    reading, writing = fs.open(f"{top}/read"), fs.open(f"{top}/written", "wb")
    fs.pipe(f"{top}/read", b"new")
    writing.write(b"parent")

    def child(number):
        # With one client id, the masters would answer these with what they have told another child.
        fs.pipe(f"{top}/children/{number}", b"%d" % number)
        assert reading.read() == b"old"
        with pytest.raises(OSError) as raised:
            writing.close()
        assert raised.value.errno == errno.EBADF

    fork = multiprocessing.get_context("fork")
    children = [fork.Process(target=child, args=[number], daemon=True) for number in range(3)]
    for process in children:
        process.start()
    for process in children:
        process.join(120)
    assert [process.exitcode for process in children] == [0, 0, 0]
    assert fs.cat(f"{top}/children/*") == {f"{top}/children/{n}": b"%d" % n for n in range(3)}
    assert not fs.exists(f"{top}/written")
    writing.close()
    assert (fs.cat(f"{top}/written"), reading.read()) == (b"parent", b"old")


@pytest.fixture
def silent():
    """A listener that never answers, and its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(120)
        yield listener, f"127.0.0.1:{listener.getsockname()[1]}"


def test_no_answer_is_not_a_missing_file(silent):
    fs = CairnFileSystem(silent[1], timeout=0.2)
    for call in [fs.exists, fs.find]:
        with pytest.raises(TimeoutError):
            call("/file")


def test_other_threads_and_signal_handlers_run_while_a_call_waits(silent):
    listener, address = silent

    def interrupt():
        with listener.accept()[0]:
            os.kill(os.getpid(), signal.SIGUSR1)

    def handler(*_):
        raise KeyError

    before = signal.signal(signal.SIGUSR1, handler)
    thread = threading.Thread(target=interrupt)
    thread.start()
    try:
        with pytest.raises(KeyError) as raised:
            CairnFileSystem(address, timeout=120).ls("/")
        assert raised.value.__context__ is None, "it came before the time limit"
    finally:
        thread.join()
        signal.signal(signal.SIGUSR1, before)
