"""Directories with policies, and the number of replicas that each file has at least."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

DEFAULT_REPLICATION = 3


@dataclass(eq=False)
class File:
    text: str
    # Only a put and --existing change this. No link, rename, deletion or new policy does.
    replicas_min: int


@dataclass(eq=False)
class Directory:
    parent: "Directory | None"
    name: str
    own_replication: int | None = None
    own_trash: bool | None = None
    directories: "list[Directory]" = field(default_factory=list)
    files: dict[str, File] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return f"{self.parent.path}/{self.name}" if self.parent else self.name

    @property
    def replication(self) -> int:
        return self.own_replication or (self.parent.replication if self.parent else DEFAULT_REPLICATION)

    @property
    def has_trash(self) -> bool:
        if self.own_trash is None:
            return not self.parent or self.parent.has_trash
        return self.own_trash

    def goes_into_trash(self) -> bool:
        """Whether the deletion of this whole tree can be undone."""
        asks_for_it = any(directory.own_trash for directory in self.walk())
        return (
            not self.parent or self.parent.has_trash or (asks_for_it and bool(self.files or self.directories))
        )

    def walk(self) -> "Iterator[Directory]":
        yield self
        for directory in self.directories:
            yield from directory.walk()

    def names(self) -> "list[Name]":
        return [Name(directory, *entry) for directory in self.walk() for entry in directory.files.items()]

    def adopt(self, name: "Name") -> None:
        """A file in this tree takes the policy at one of its names. With several names, it loses no replica."""
        is_linked = sum(other.file is name.file for other in self.names()) > 1
        name.file.replicas_min = max(name.directory.replication, name.file.replicas_min if is_linked else 1)


class Name(NamedTuple):
    directory: Directory
    name: str
    file: File

    @property
    def path(self) -> str:
        return f"{self.directory.path}/{self.name}"

    def add(self) -> None:
        self.directory.files[self.name] = self.file

    def remove(self) -> None:
        del self.directory.files[self.name]
