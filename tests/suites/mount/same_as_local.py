"""Makes random system calls twice: on a reference file system, and on a directory that is visible through one
or several mounts. Results and errors must be the same. If they differ, prints the fewest steps that show it.

usage: [BELIEVED=SECONDS] same_as_local.py SEED STEPS REFERENCE DIRECTORY [DIRECTORY...]        needs root

All but REFERENCE name the same directory. Without BELIEVED, each step uses a random mount; several mounts must
then be strict. With it, mounts may cache names and attributes for this many seconds. Then one mount is used for
a while, and its files are closed before the next one is used.
"""
import ctypes, errno, itertools, os, random, shutil, stat, sys, time

seed, steps, reference, directories = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:]
libc = ctypes.CDLL(None, use_errno=True)
rng = random.Random()

NAMES = ["a", "b", "c", "d", "é", "long" * 20]
BYTES_MAX = 300_000
HANDLES_MAX = 12
AT_FDCWD = -100
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2
FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE = 1, 2, 16


class Differs(Exception): pass


class Side:
    """One of the two file systems: its directory on each mount, and open files by their step."""

    def __init__(self, directories):
        self.directories, self.files = directories, {}

    def path(self, mount, name): return os.path.join(self.directories[mount % len(self.directories)], name)

    def close_all(self):
        while self.files: os.close(self.files.popitem()[1])


sides, now, log = [], 0, []
believed = float(os.environ.get("BELIEVED", 0))
here = 0


def both(what, call, may_fail=()):
    """Makes a call on both file systems, unless it fails on the tested one with an error in `may_fail`."""
    def outcome(side):
        try: return call(side)
        except OSError as e: return errno.errorcode[e.errno]
    found = outcome(sides[1])
    if found in may_fail: return
    wanted = outcome(sides[0])
    log.append(f"{what} -> {wanted!r:.100}")
    if wanted != found: raise Differs(f"{what}: found {found!r:.300}, should be {wanted!r:.300}")

def libc_call(name, *args):
    if getattr(libc, name)(*args) != 0: raise OSError(ctypes.get_errno(), name)

def some_name(): return "/".join(rng.choice(NAMES) for _ in range(rng.choice([1, 1, 2, 2, 3])))
def some_mode(): return rng.choice([0o644, 0o600, 0o666, 0o755, 0o777, 0o400, 0, 0o4755, 0o2755, 0o6755, 0o1777])
def some_offset(): return rng.choice([0, 1, 4095, 4096, 4097, 8192, 65_536, 131_072, rng.randrange(BYTES_MAX), rng.randrange(BYTES_MAX)])
def some_time(): return rng.randrange(2**32) * 10**9 + rng.randrange(10**9)
def some_id(): return rng.choice([0, 1, 1000, -1])

def attributes(found):
    """Attributes to compare. Link count and size of directories differ between file systems."""
    own = (0, 0) if stat.S_ISDIR(found.st_mode) else (found.st_nlink, found.st_size)
    return oct(found.st_mode), *own, found.st_uid, found.st_gid, found.st_rdev

def times(found): return found.st_atime_ns, found.st_mtime_ns


# --- steps on names: each gets the mount to use, and a name -------------------------------------------------

def open_(mount, name):
    if len(sides[0].files) >= HANDLES_MAX: return
    flags = rng.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR]) | os.O_NONBLOCK
    for flag, often in {os.O_CREAT: 0.6, os.O_TRUNC: 0.15, os.O_APPEND: 0.15, os.O_NOFOLLOW: 0.05, os.O_DIRECTORY: 0.03, os.O_SYNC: 0.05}.items():
        if rng.random() < often: flags |= flag
    if flags & os.O_CREAT and rng.random() < 0.15: flags |= os.O_EXCL
    mode = some_mode()
    def call(side):
        file = os.open(side.path(mount, name), flags, mode)
        kind = stat.S_IFMT(os.fstat(file).st_mode)
        # The file system has no part in an open pipe.
        if kind in (stat.S_IFREG, stat.S_IFDIR): side.files[now] = file
        else: os.close(file)
        return kind
    both(f"{mount}: open {name} {flags:o} {mode:o} as {now}", call)

def rename(mount, name):
    to, flags = some_name(), rng.choice([0, 0, 0, 0, RENAME_NOREPLACE, RENAME_EXCHANGE])
    def call(side): libc_call("renameat2", AT_FDCWD, os.fsencode(side.path(mount, name)), AT_FDCWD, os.fsencode(side.path(mount, to)), flags)
    # Linux cannot move a directory if it learns only during the lookup that another machine has moved it.
    both(f"{mount}: rename {name} {to} {flags}", call, ["ESTALE"])

def link(mount, name):
    to = some_name()
    both(f"{mount}: link {name} {to}", lambda side: os.link(side.path(mount, name), side.path(mount, to), follow_symlinks=False))

def symlink(mount, name):
    to = rng.choice(NAMES + ["a/b", "../a", "x" * 300])
    both(f"{mount}: symlink {to} {name}", lambda side: os.symlink(to, side.path(mount, name)))

def mknod(mount, name):
    mode = rng.choice([stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFREG]) | 0o644
    both(f"{mount}: mknod {name} {mode:o}", lambda side: os.mknod(side.path(mount, name), mode))

def mkdir(mount, name):
    mode = some_mode()
    both(f"{mount}: mkdir {name} {mode:o}", lambda side: os.mkdir(side.path(mount, name), mode))

def unlink(mount, name): both(f"{mount}: unlink {name}", lambda side: os.unlink(side.path(mount, name)))
def rmdir(mount, name): both(f"{mount}: rmdir {name}", lambda side: os.rmdir(side.path(mount, name)))
def readlink(mount, name): both(f"{mount}: readlink {name}", lambda side: os.readlink(side.path(mount, name)))

def truncate(mount, name):
    length = some_offset()
    both(f"{mount}: truncate {name} {length}", lambda side: os.truncate(side.path(mount, name), length))

def chmod(mount, name):
    mode = some_mode()
    both(f"{mount}: chmod {name} {mode:o}", lambda side: os.chmod(side.path(mount, name), mode))

def chown(mount, name):
    user, group = some_id(), some_id()
    both(f"{mount}: lchown {name} {user} {group}", lambda side: os.lchown(side.path(mount, name), user, group))

def utime(mount, name):
    ns, follow = (some_time(), some_time()), rng.random() < 0.5
    def call(side):
        os.utime(side.path(mount, name), ns=ns, follow_symlinks=follow)
        return times(os.stat(side.path(mount, name), follow_symlinks=follow))
    both(f"{mount}: utime {name} {ns} {follow}", call)

def stat_(mount, name):
    follow = rng.random() < 0.5
    both(f"{mount}: stat {name} {follow}", lambda side: attributes(os.stat(side.path(mount, name), follow_symlinks=follow)))

def list_(mount, name):
    if rng.random() < 0.3: name = ""
    def call(side): return sorted((e.name, e.is_dir(follow_symlinks=False), e.is_symlink()) for e in os.scandir(side.path(mount, name)))
    both(f"{mount}: list {name}", call)

def xattr(mount, name):
    key, value = rng.choice(["user.a", "user.b", "trusted.c", "other"]), bytes(rng.choice([0, 1, 100]))
    flags = rng.choice([0, 0, os.XATTR_CREATE, os.XATTR_REPLACE])
    what, call = rng.choice([
        (f"set {flags}", lambda path: os.setxattr(path, key, value, flags)), ("get", lambda path: os.getxattr(path, key)),
        ("remove", lambda path: os.removexattr(path, key)), ("list", lambda path: sorted(os.listxattr(path)))])
    both(f"{mount}: xattr {what} {name} {key}", lambda side: call(side.path(mount, name)))

def read_all(mount, name):
    def call(side):
        with open(os.open(side.path(mount, name), os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read() if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else "special"
    both(f"{mount}: read all of {name}", call)

def as_user(mount, name):
    """Calls by a user other than root."""
    user, to = rng.choice([1, 1000]), some_name()
    what, call = rng.choice([
        ("read", lambda path, _: os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))),
        ("write", lambda path, _: os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))),
        ("create", lambda path, _: os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CREAT, 0o640))),
        ("access", lambda path, _: [os.access(path, kind, effective_ids=True) for kind in (os.R_OK, os.W_OK, os.X_OK)]),
        ("mkdir", lambda path, _: os.mkdir(path)), ("unlink", lambda path, _: os.unlink(path)), ("list", lambda path, _: len(os.listdir(path))),
        ("chmod", lambda path, _: os.chmod(path, 0o2777)), ("utime", lambda path, _: os.utime(path)), ("rename", os.rename)])
    def allowed(side):
        os.setegid(user), os.seteuid(user)
        try: return call(side.path(mount, name), side.path(mount, to))
        finally: os.seteuid(0), os.setegid(0)
    both(f"{mount}: as {user}: {what} {name} {to}", allowed, ["ESTALE"] if what == "rename" else [])


# --- steps on open files: each gets the file's number -------------------------------------------------------

def close(n): both(f"close {n}", lambda side: os.close(side.files.pop(n)))
def fsync(n): both(f"fsync {n}", lambda side: os.fsync(side.files[n]))
def fstat(n): both(f"fstat {n}", lambda side: attributes(os.fstat(side.files[n])))

def pread(n):
    length, offset = rng.choice([1, 4096, 100_000, 2 * BYTES_MAX]), some_offset()
    both(f"pread {n} {length} at {offset}", lambda side: os.pread(side.files[n], length, offset))

def pwrite(n):
    data, offset = bytes([rng.randrange(256)]) * rng.choice([0, 1, 100, 4096, 5000, 70_000]), some_offset()
    both(f"pwrite {n} {len(data)} at {offset}", lambda side: os.pwrite(side.files[n], data, offset))

def write(n):
    data = bytes([rng.randrange(256)]) * rng.choice([1, 100, 4096, 5000])
    both(f"write {n} {len(data)}", lambda side: os.write(side.files[n], data))

def lseek(n):
    if not stat.S_ISREG(os.fstat(sides[0].files[n]).st_mode): return
    offset, whence = some_offset(), rng.choice([os.SEEK_SET, os.SEEK_CUR, os.SEEK_END])
    both(f"lseek {n} {offset} {whence}", lambda side: os.lseek(side.files[n], offset, whence))

def ftruncate(n):
    length = some_offset()
    both(f"ftruncate {n} {length}", lambda side: os.ftruncate(side.files[n], length))

def fchmod(n):
    mode = some_mode()
    both(f"fchmod {n} {mode:o}", lambda side: os.fchmod(side.files[n], mode))

def futime(n):
    ns = some_time(), some_time()
    def call(side):
        os.utime(side.files[n], ns=ns)
        return times(os.fstat(side.files[n]))
    both(f"futime {n} {ns}", call)

def fallocate(n):
    hole = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
    mode = rng.choice([0, FALLOC_FL_KEEP_SIZE, hole, hole, FALLOC_FL_ZERO_RANGE, FALLOC_FL_ZERO_RANGE | FALLOC_FL_KEEP_SIZE])
    offset, length = some_offset(), rng.choice([0, 1, 4096, 50_000])
    def call(side): libc_call("fallocate", side.files[n], mode, ctypes.c_long(offset), ctypes.c_long(length))
    both(f"fallocate {n} {mode} {length} at {offset}", call)

def copy(n):
    to, length, offset, at = some_file(), rng.choice([1, 4096, 65_536, 200_000]), some_offset(), some_offset()
    if os.fstat(sides[0].files[n]).st_ino == os.fstat(sides[0].files[to]).st_ino and abs(offset - at) < length: return
    def call(side):
        os.fstat(side.files[n])     # otherwise the copy may end where the file ended a second ago (docs/consistency.md)
        copied = 0
        while copied < length:
            more = os.copy_file_range(side.files[n], side.files[to], length - copied, offset + copied, at + copied)
            if more == 0: break
            copied += more
        return copied
    both(f"copy {n} to {to}: {length} at {offset} to {at}", call)


NAMED = {open_: 20, rename: 12, link: 5, symlink: 3, mknod: 2, mkdir: 8, unlink: 8, rmdir: 3, readlink: 3, truncate: 4, chmod: 4, chown: 4, utime: 5,
         stat_: 15, list_: 8, xattr: 10, read_all: 6, as_user: 6}
OPENED = {close: 8, fsync: 4, fstat: 10, pread: 15, pwrite: 25, write: 6, lseek: 4, ftruncate: 8, fchmod: 3, futime: 3, fallocate: 8, copy: 6}


def some_file():
    """A random open file. Mostly the same one if `shrink` leaves out the step that opened another."""
    drawn = rng.random()
    return min(sides[0].files, key=lambda n: random.Random(n + drawn).random())

def go_elsewhere():
    """Continues on another mount, which sees earlier changes after files are closed and caches expire."""
    global here
    for side in sides: side.close_all()
    time.sleep(believed)
    here = rng.randrange(len(directories))
    log.append(f"--- {here}")

def step():
    if believed and rng.random() < 0.04: return go_elsewhere()
    made = rng.choices([*NAMED, *OPENED], [*NAMED.values(), *OPENED.values()])[0]
    if made in NAMED: made(here if believed else rng.randrange(len(directories)), some_name())
    elif sides[0].files: made(some_file())

runs = itertools.count()

def run(numbers):
    """Takes these steps in new directories. Returns the first step with a difference, and what differed."""
    global now, sides, here
    here = 0
    tried = f"run{next(runs)}"
    sides = [Side([os.path.join(directory, tried) for directory in side]) for side in ([reference], directories)]
    for side in sides: os.mkdir(side.directories[0])
    log.clear()
    try:
        for now in numbers:
            rng.seed(seed * 1_000_003 + now)
            step()
    except Differs as differs: return now, differs
    finally:
        for side in sides: side.close_all(), shutil.rmtree(side.directories[0])

def shrink(numbers):
    """Removes steps that are not needed for a difference, in ever smaller parts."""
    part = len(numbers) // 2
    while part:
        at = 0
        while at < len(numbers) - 1:
            fewer = numbers[:at] + numbers[min(at + part, len(numbers) - 1):]
            found = run(fewer)
            if found: numbers = fewer[:fewer.index(found[0]) + 1]
            else: at += part
        part //= 2
    return numbers


os.umask(0o022)
found = run(range(1, steps + 1))
if found:
    print(f"seed {seed}: step {found[0]}: {found[1]}; the fewest steps that show a difference:", flush=True)
    found = run(shrink(list(range(1, found[0] + 1))))
    print(*log, found and found[1] or "not always", sep="\n")
    sys.exit(1)
print(f"{steps} calls alike, seed {seed}")
