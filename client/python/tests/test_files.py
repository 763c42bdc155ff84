"""When files appear, what readers see, and which errors come."""

import codecs
import contextlib
import errno
import random
import types

import fsspec
import pytest

# More than a block of fsspec, so that data has been sent before the file is closed.
LARGE = random.Random(1).randbytes(6_000_000)


def test_a_file_appears_when_it_is_closed(fs, top, cairn):
    with fs.open(f"{top}/new/file", "wb") as file:
        file.write(LARGE)
        assert fs.ls(top) == []
    assert cairn("cat", f"{top}/new/file") == LARGE


@contextlib.contextmanager
def opened_by_generator(fs, path):
    with fs.open(path, "w") as file:
        yield file


@pytest.mark.parametrize(
    ("opener", "data"),
    [
        pytest.param(lambda fs, path: fs.open(path, "wb"), LARGE, id="bytes"),
        pytest.param(lambda fs, path: fs.open(path, "ab"), b"new", id="append"),
        pytest.param(lambda fs, path: fs.open(path, "w"), "new", id="text"),
        pytest.param(lambda fs, path: contextlib.closing(fs.open(path, "w")), "new", id="closing"),
        pytest.param(lambda fs, path: fs.open(path, "wb", compression="zip"), b"new", id="zip"),
        pytest.param(lambda fs, path: codecs.getwriter("utf-8")(fs.open(path, "wb")), "new", id="codecs"),
        pytest.param(opened_by_generator, "new", id="generator"),
        pytest.param(lambda fs, path: fs.open(path, "wb", compression="gzip"), b"new", id="gzip"),
        pytest.param(lambda fs, path: fsspec.open(f"cairn://{path}", "wb"), b"new", id="url"),
        pytest.param(
            lambda fs, path: fsspec.open(f"cairn://{path}", "w", compression="gzip"), "new", id="all"
        ),
    ],
)
def test_a_failed_with_block_changes_nothing(fs, top, opener, data):
    fs.pipe(f"{top}/old", b"old")
    for name in ["old", "new"]:
        with pytest.raises(KeyError), opener(fs, f"{top}/{name}") as file:
            file.write(data)
            raise KeyError
        del file
    assert fs.cat(f"{top}/*") == {f"{top}/old": b"old"}


@pytest.mark.parametrize(("mode", "data"), [("wb", b"new"), ("w", "new")])
def test_a_with_block_stores_several_files_unless_it_fails(fs, top, mode, data):
    def write(names, fails):
        with fsspec.open_files([f"cairn://{top}/{name}" for name in names], mode) as files:
            for file in files:
                file.write(data)
            if fails:
                raise KeyError

    fs.pipe(f"{top}/old", b"old")
    with pytest.raises(KeyError):
        write(["old", "new"], fails=True)
    write(["a", "b"], fails=False)
    assert fs.cat(f"{top}/*") == {f"{top}/old": b"old", f"{top}/a": b"new", f"{top}/b": b"new"}


def test_a_failed_with_block_changes_nothing_if_fsspec_renames_its_helpers(fs, top, monkeypatch):
    def unwind(opened):
        for layer in reversed(opened.fobjects):
            layer.close()

    monkeypatch.setattr(fsspec.core.OpenFile, "close", types.FunctionType(unwind.__code__, vars(fsspec.core)))
    fs.pipe(f"{top}/old", b"old")
    with pytest.raises(KeyError), fsspec.open(f"cairn://{top}/old", "w") as file:
        file.write("new")
        raise KeyError
    assert fs.cat(f"{top}/old") == b"old"


def test_an_exception_elsewhere_discards_nothing(fs, top):
    class Reporter:
        def __enter__(self):
            pass

        def __exit__(self, *exception):
            fs.write_text(f"{top}/report", "failed")

    log = fs.open(f"{top}/log", "w")
    try:
        with Reporter():
            raise KeyError
    except KeyError:
        log.write("handled")
        log.close()
    assert fs.cat(f"{top}/*") == {f"{top}/log": b"handled", f"{top}/report": b"failed"}


def test_files_that_context_managers_write_after_an_exception_are_stored(fs, top):
    @contextlib.contextmanager
    def job():
        log = fs.open(f"{top}/log", "wb")
        try:
            yield
        except TimeoutError:
            log.write(b"stopped")
            with fs.open(f"{top}/status", "w") as file:
                file.write("failed")
        log.close()

    class Run:
        def __enter__(self):
            pass

        def __exit__(self, *exception):
            self.close()

        def close(self):
            with fs.open(f"{top}/checkpoint", "w") as file:
                file.write("7")

    with job(), Run():
        raise TimeoutError
    wanted = {"log": b"stopped", "status": b"failed", "checkpoint": b"7"}
    assert fs.cat(f"{top}/*") == {f"{top}/{name}": data for name, data in wanted.items()}


@pytest.mark.parametrize("mode", ["wb", "w"])
def test_a_file_that_another_context_manager_closes_is_stored(fs, top, mode):
    class Job:
        def __enter__(self):
            pass

        def __exit__(self, *exception):
            log.close()
            return True

    log = fs.open(f"{top}/log", mode)
    log.write(b"stopped" if mode == "wb" else "stopped")
    with Job():
        raise TimeoutError
    assert fs.cat(f"{top}/log") == b"stopped"


@pytest.mark.parametrize(
    "opener",
    [
        pytest.param(lambda fs, path: fs.open(path, "wb"), id="bytes"),
        pytest.param(lambda fs, path: fs.open(path, "w"), id="text"),
        pytest.param(lambda fs, path: fs.open(path, "wb", compression="gzip"), id="gzip"),
        pytest.param(lambda fs, path: fsspec.open(f"cairn://{path}", "w"), id="url"),
    ],
)
def test_an_exit_stack_stores_a_file_unless_the_exception_reaches_it(fs, top, opener):
    for name, suppressed in [("kept", EOFError), ("discarded", KeyError)]:
        with contextlib.suppress(EOFError), contextlib.ExitStack() as stack:
            stack.enter_context(opener(fs, f"{top}/{name}"))
            stack.enter_context(contextlib.suppress(suppressed))
            raise EOFError
    assert fs.ls(top, detail=False) == [f"{top}/kept"]


def test_a_block_is_not_stored_twice_after_an_interrupt(fs, top):
    file = fs.open(f"{top}/file", "wb")
    upload = file._upload_chunk

    def interrupted(final):
        del file._upload_chunk
        upload(final)
        raise KeyboardInterrupt

    file._upload_chunk = interrupted
    with pytest.raises(KeyboardInterrupt):
        file.write(LARGE)
    with pytest.raises(OSError, match="interrupted"):
        file.close()
    assert fs.ls(top) == []


def test_the_files_of_a_transaction_appear_at_its_end(fs, top):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{top}/a", b"a")
        raise KeyError
    with fs.transaction:
        fs.pipe(f"{top}/b", b"b")
        assert fs.ls(top) == []
    assert fs.cat(f"{top}/*") == {f"{top}/b": b"b"}


def test_of_two_exclusive_or_appending_writers_one_fails(fs, top):
    path = f"{top}/file"
    for mode, refusal in [("xb", errno.EEXIST), ("ab", errno.ESTALE)]:
        first, second = fs.open(path, mode), fs.open(path, mode)
        first.write(b"1")
        second.write(b"2")
        first.close()
        with pytest.raises(OSError) as raised:
            second.close()
        assert raised.value.errno == refusal
    assert fs.cat(path) == b"11"


@pytest.fixture
def make_private(cairn, tmp_path):
    def make(path):
        (tmp_path / "private").write_bytes(b"old")
        (tmp_path / "private").chmod(0o600)
        cairn("put", tmp_path / "private", path)

    return make


@pytest.mark.parametrize(
    "replace",
    [
        pytest.param(lambda fs, path: fs.pipe_file(path, b"new"), id="pipe"),
        pytest.param(lambda fs, path: fs.put_file(__file__, path), id="put"),
        pytest.param(lambda fs, path: fs.cp_file(f"{path}.public", path), id="copy"),
        pytest.param(lambda fs, path: fs.touch(path), id="empty"),
    ],
)
def test_a_replaced_file_keeps_its_mode(fs, top, cairn, make_private, replace):
    path = f"{top}/file"
    make_private(path)
    fs.pipe(f"{path}.public", b"public")
    replace(fs, path)
    assert fs.cat(path) != b"old"
    assert [entry["mode"] for entry in fs.ls(top)] == [0o600, 0o644]
    cairn("undelete", path, f"{top}/old")
    assert fs.cat(f"{top}/old") == b"old"


def test_a_file_that_comes_during_a_write_keeps_its_mode(fs, top, make_private):
    with fs.open(f"{top}/file", "wb") as file:
        file.write(LARGE)
        make_private(f"{top}/file")
    assert (fs.info(f"{top}/file")["mode"], fs.cat(f"{top}/file")) == (0o600, LARGE)


def test_an_append_does_not_show_a_private_file(fs, top, make_private):
    make_private(f"{top}/file")
    with pytest.raises(PermissionError, match='mode "wb"'):
        fs.open(f"{top}/file", "ab")


def test_a_reader_keeps_a_replaced_file(fs, top):
    fs.pipe(f"{top}/file", LARGE)
    fs.copy(f"{top}/file", f"{top}/copy")
    with fs.open(f"{top}/copy") as file:
        fs.pipe(f"{top}/copy", b"new")
        assert file.read() == LARGE


def test_ranges_are_slices(fs, top):
    data, path = bytes(range(100)), f"{top}/file"
    fs.pipe(path, data)
    bounds = [None, 0, 7, 100, 500, -3, -500]
    starts, ends = [start for start in bounds for _ in bounds], bounds * len(bounds)
    expected = [data[start:end] for start, end in zip(starts, ends, strict=True)]
    assert fs.cat_ranges([path] * len(starts), starts, ends) == expected
    missing, found = fs.cat_ranges([f"{top}/none", path], 0, 2)
    assert isinstance(missing, FileNotFoundError) and found == data[:2]


def test_mv_renames(fs, top):
    fs.pipe({f"{top}/a/x/1.txt": b"x", f"{top}/a/y/1.txt": b"y", f"{top}/a/other": b""})
    directory = fs.info(f"{top}/a")["ino"]
    fs.mv(f"{top}/a", f"{top}/new/b", recursive=True)
    assert fs.info(f"{top}/new/b")["ino"] == directory
    fs.mv(f"{top}/new/b/**/*.txt", f"{top}/c")
    fs.mv(f"{top}/new/b/other", f"{top}/c")
    fs.mv([f"{top}/c/x/1.txt"], [f"{top}/c/y/2.txt"])
    assert fs.find(top) == [f"{top}/c/other", f"{top}/c/y/1.txt", f"{top}/c/y/2.txt"]
    fs.mv(f"{top}/c/**", f"{top}/d")
    assert fs.find(top) == [f"{top}/d/other", f"{top}/d/y/1.txt", f"{top}/d/y/2.txt"]


@pytest.mark.parametrize(
    ("call", "number"),
    [
        (lambda fs, top: fs.open(f"{top}/none"), errno.ENOENT),
        (lambda fs, top: fs.ls(f"{top}/none"), errno.ENOENT),
        (lambda fs, top: fs.rm(f"{top}/none"), errno.ENOENT),
        (lambda fs, top: fs.mv(f"{top}/none", f"{top}/other"), errno.ENOENT),
        (lambda fs, top: fs.mkdir(f"{top}/none/dir", create_parents=False), errno.ENOENT),
        (lambda fs, top: fs.mkdir(f"{top}/dir"), errno.EEXIST),
        (lambda fs, top: fs.open(f"{top}/dir"), errno.EISDIR),
        (lambda fs, top: fs.pipe(f"{top}/dir", b"x"), errno.EISDIR),
        (lambda fs, top: fs.pipe(f"{top}/dir/file/below", b"x"), errno.ENOTDIR),
        (lambda fs, top: fs.rmdir(f"{top}/dir"), errno.ENOTEMPTY),
        (lambda fs, top: fs.rm(f"{top}/dir"), errno.ENOTEMPTY),
        (lambda fs, top: fs.pipe(f"{top}/{'x' * 256}", b"x"), errno.ENAMETOOLONG),
    ],
)
def test_errors_are_those_of_a_file_system(fs, top, call, number):
    fs.touch(f"{top}/dir/file")
    with pytest.raises(OSError) as raised:
        call(fs, top)
    assert (raised.value.errno, raised.type) == (number, type(OSError(number, "")))
    assert raised.value.filename.startswith(top)


def test_close_reports_a_used_up_quota(fs, top, cairn):
    cairn("admin", "quota", top, "--bytes", "0")
    with pytest.raises(OSError) as raised, fs.open(f"{top}/file", "wb") as file:
        file.write(LARGE)
    assert raised.value.errno == errno.EDQUOT
    assert fs.ls(top) == []
