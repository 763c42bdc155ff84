"""Keeps tools and built dependencies for other checkouts. Cairn's own crates are never kept: cargo judges them by the
times of their files, which say nothing about another checkout."""

import hashlib
import shutil
import subprocess
import tomllib
from pathlib import Path

TARGET = Path("target")
DOWNLOADS = ["tools", "kernels"]
# Cargo's directories below TARGET, and the workspaces that are built in them.
BUILDS = ["debug", "check/debug", "csi/debug", "python/build/debug", "aarch64/debug", "aarch64/aarch64-unknown-linux-gnu/debug"]
WORKSPACES = [Path("."), Path("client/python")]


def locked_packages() -> list[dict[str, str]]:
    locks = [tomllib.loads((workspace / "Cargo.lock").read_text()) for workspace in WORKSPACES]
    return [package for lock in locks for package in lock["package"]]


def own_packages() -> set[str]:
    return {package["name"] for package in locked_packages() if "source" not in package}


def dependencies_in(build: Path) -> set[Path]:
    """The directories of the dependencies that cargo has built there, as build/PACKAGE/HASH."""
    own = own_packages()
    units = [found.parent for found in build.glob("build/*/*/fingerprint")]
    return {unit.relative_to(build) for unit in units if unit.parent.name not in own}


def copy_dependencies(source: Path, destination: Path) -> None:
    """Replaces `destination`. An interruption leaves no part of a copy under that name."""
    partial = destination.with_suffix(".partial").absolute()
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    if units := dependencies_in(source):
        subprocess.run(["cp", "--archive", "--parents", "--target-directory", partial, *units], cwd=source, check=True)

    shutil.rmtree(destination, ignore_errors=True)
    partial.rename(destination)


class Cache:
    def __init__(self, home: Path) -> None:
        key = hashlib.sha256(subprocess.check_output(["rustc", "--version"]))
        # Cairn's own crates have no checksum, so their changes keep the cache.
        for package in locked_packages():
            key.update(package.get("checksum", "").encode())
        self._home = home
        self._builds = home / f"dependencies-{key.hexdigest()[:16]}"

    def restore(self) -> None:
        TARGET.mkdir(exist_ok=True)
        for name in DOWNLOADS:
            (self._home / name).mkdir(parents=True, exist_ok=True)
            link = TARGET / name
            if not link.exists():
                link.unlink(missing_ok=True)
                link.symlink_to(self._home / name)

        for name in BUILDS:
            if (self._builds / name).exists() and not (TARGET / name).exists():
                copy_dependencies(self._builds / name, TARGET / name)

    def keep_failure(self, logs: Path) -> None:
        """A rare failure may not come again, and the checkout may be deleted after the run."""
        kept = self._home / "last-failure"
        shutil.rmtree(kept, ignore_errors=True)
        shutil.copytree(logs, kept, symlinks=True)

    def save(self) -> None:
        for builds in self._home.glob("dependencies-*"):
            if builds != self._builds:
                shutil.rmtree(builds)

        for name in BUILDS:
            if dependencies_in(TARGET / name) - dependencies_in(self._builds / name):
                copy_dependencies(TARGET / name, self._builds / name)
