"""What users do with trees of small files: unpack an archive, copy, change modes, clone, build, delete.

`prepare` generates the inputs, which are the same for the same number of files. `steps` has the commands.
"""

import dataclasses
import io
import os
import random
import subprocess
import tarfile

WORDS = [
    "".join(random.Random(n).choices("etaoinshrdlu_", k=2 + n % 9)) + random.Random(-n).choice(["", "", ";", "(", ")", " =", ","])
    for n in range(4000)
]
# Of 8,000 files; the rest has some 5 KB.
LARGE_FILES, LARGE_BYTES = 40, 1_000_000
C_FILES = 300


@dataclasses.dataclass
class Step:
    """One measured command."""

    name: str
    command: list[str]
    # It starts with empty caches, on a mount made anew.
    remount: bool = False


def some_text(rng: random.Random, length: int) -> bytes:
    lines = []
    while length > 0:
        line = "    " * rng.randrange(4) + " ".join(rng.choices(WORDS, k=rng.randrange(1, 14))) + "\n"
        lines.append(line)
        length -= len(line)
    return "".join(lines).encode()


def write_archive(path: str, files: int) -> None:
    """An archive like that of a large program's source: 83 MB in 8,000 files, in some 600 directories."""
    rng = random.Random(files)
    directories = ["tree"]
    with tarfile.open(path, "w", format=tarfile.GNU_FORMAT) as archive:

        def add(name: str, kind: bytes, mode: int, data: bytes = b"", target: str = "") -> None:
            member = tarfile.TarInfo(name)
            member.type, member.mode, member.size, member.linkname = kind, mode, len(data), target
            member.mtime = 1_500_000_000 + rng.randrange(100_000_000)
            archive.addfile(member, io.BytesIO(data))

        add("tree", tarfile.DIRTYPE, 0o755)
        # Texts are parts of one, since random words take long.
        text = some_text(rng, 4 * LARGE_BYTES)
        for n in range(files):
            if n % 13 == 0:
                above = rng.choice(directories[-40:])
                if above.count("/") > 6:
                    above = "tree"
                directories.append(f"{above}/{rng.choice(['src', 'lib', 'include', 'test', 'docs'])}{n}")
                add(directories[-1], tarfile.DIRTYPE, 0o755)
            name = f"{directories[-1]}/{rng.choice(['file', 'module', 'a_longer_name', 'x'])}{n}"
            if n % 100 == 50:
                add(name, tarfile.SYMTYPE, 0o777, target=f"../{rng.choice(['file', 'x'])}{n - 1}")
                continue
            is_large = n % (8000 // LARGE_FILES) == 7
            length = LARGE_BYTES if is_large else min(200_000, int(rng.lognormvariate(7.8, 1.2)))
            start = rng.randrange(len(text) - length)
            is_program = n % 40 == 3
            add(f"{name}{'.sh' if is_program else '.c'}", tarfile.REGTYPE, 0o755 if is_program else 0o644, text[start : start + length])


def write_sources(directory: str) -> None:
    """A program of a few hundred small C files, and its Makefile."""
    os.mkdir(directory)
    with open(f"{directory}/all.h", "w") as header:
        header.write("#include <stdio.h>\n#include <string.h>\n")
        header.writelines(f"int f{n}(int);\n" for n in range(C_FILES))
    for n in range(C_FILES):
        with open(f"{directory}/f{n}.c", "w") as source:
            source.write(f'#include "all.h"\nint f{n}(int x) {{ return x > {n} ? f{(n + 1) % C_FILES}(x - 1) : x; }}\n')
    with open(f"{directory}/main.c", "w") as source:
        source.write('#include "all.h"\nint main(void) { printf("%d\\n", f0(1000)); return 0; }\n')
    with open(f"{directory}/Makefile", "w") as makefile:
        makefile.write(
            "OBJECTS = $(patsubst %.c,%.o,$(wildcard *.c))\nprogram: $(OBJECTS)\n\tcc -o $@ $^\n%.o: %.c all.h\n\tcc -c -o $@ $<\n"
        )


def prepare(directory: str, files: int) -> None:
    """Creates the archive, a repository with its files, and the C program, unless they are there."""
    done = f"{directory}/done.{files}"
    if os.path.exists(done):
        return
    os.makedirs(directory, exist_ok=True)
    write_archive(f"{directory}/tree.tar", files)
    write_sources(f"{directory}/program")
    repository = f"{directory}/repository"
    os.mkdir(repository)
    subprocess.run(["tar", "-xf", f"{directory}/tree.tar", "-C", repository], check=True)
    git = ["git", "-C", repository, "-c", "user.name=a", "-c", "user.email=a@b", "-c", "gc.auto=0"]
    for command in (["init", "-q"], ["add", "-A"], ["commit", "-qm", "all"], ["repack", "-adq"], ["prune-packed", "-q"]):
        subprocess.run([*git, *command], check=True, stderr=subprocess.DEVNULL)
    open(done, "w").close()


def steps(inputs: str, directory: str) -> list[Step]:
    """The commands, in their order."""
    build = f"{directory}/program"
    return [
        Step("tar", ["tar", "-xf", f"{inputs}/tree.tar", "-C", directory]),
        Step("cp", ["cp", "-r", f"{directory}/tree", f"{directory}/copy"]),
        Step("chmod", ["chmod", "-R", "go-rwx", f"{directory}/copy"]),
        Step("rm_new", ["rm", "-r", f"{directory}/copy"]),
        Step("rm_old", ["rm", "-r", f"{directory}/tree"], remount=True),
        Step("clone", ["git", "clone", "-q", "--no-hardlinks", f"{inputs}/repository", f"{directory}/clone"]),
        Step("status", ["git", "-C", f"{directory}/clone", "status", "--short"]),
        Step("grep", ["grep", "-rcF", "--exclude-dir=.git", "e", f"{directory}/clone"], remount=True),
        Step("cp_sources", ["cp", "-r", f"{inputs}/program", build]),
        Step("make", ["make", "-s", f"-j{os.cpu_count()}", "-C", build]),
    ]
