"""Who may use a file or directory by the rules of POSIX, and until when each user could."""

import struct
from dataclasses import dataclass, field
from typing import NamedTuple

READ, WRITE, SEARCH = 4, 2, 1
ACL_VERSION, ACL_NO_ID = 2, 0xFFFFFFFF
ACL_OWNER, ACL_USER, ACL_OWNING_GROUP, ACL_GROUP, ACL_MASK, ACL_OTHERS = 1, 2, 4, 8, 16, 32


class User(NamedTuple):
    uid: int
    gid: int

    def __str__(self) -> str:
        return f"{self.uid}:{self.gid}"


ROOT = User(0, 0)
USERS = [User(2001, 3001), User(2002, 3001), User(2003, 3002)]


class Acl(NamedTuple):
    """The entries of an access control list that the mode lacks. The mode's bits for the group are the mask."""

    users: dict[int, int]
    owning_group: int
    groups: dict[int, int]

    def encode(self, mode: int) -> bytes:
        entries = [
            (ACL_OWNER, mode >> 6 & 7, ACL_NO_ID),
            *((ACL_USER, bits, uid) for uid, bits in sorted(self.users.items())),
            (ACL_OWNING_GROUP, self.owning_group, ACL_NO_ID),
            *((ACL_GROUP, bits, gid) for gid, bits in sorted(self.groups.items())),
            (ACL_MASK, mode >> 3 & 7, ACL_NO_ID),
            (ACL_OTHERS, mode & 7, ACL_NO_ID),
        ]
        return struct.pack("<I", ACL_VERSION) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


@dataclass(eq=False)
class Inode:
    is_directory: bool
    mode: int
    owner: User = ROOT
    acl: Acl | None = None
    # For each user, the number of the last record that was written before this inode last let them pass.
    _last_records: dict[User, int] = field(default_factory=dict)

    def allows(self, user: User, bit: int) -> bool:
        mask = self.mode >> 3 & 7
        if user.uid == self.owner.uid:
            return bool(self.mode >> 6 & bit)
        # Linux ignores a list whose mask is empty.
        acl = self.acl if self.acl and mask else Acl({}, mask, {})
        if user.uid in acl.users:
            return bool(acl.users[user.uid] & mask & bit)
        groups = [(self.owner.gid, acl.owning_group), *acl.groups.items()]
        matching = [bits & mask for gid, bits in groups if gid == user.gid]
        return any(bits & bit for bits in matching or [self.mode])

    def admits(self, reader: User) -> bool:
        return self.allows(reader, SEARCH if self.is_directory else READ)

    def before_change(self, last_record: int) -> None:
        self._last_records |= {user: last_record for user in USERS if self.admits(user)}

    def hides(self, record: int, reader: User) -> bool:
        """Whether this inode has kept the reader out ever since the record was written."""
        return not self.admits(reader) and record > self._last_records.get(reader, 0)


@dataclass(eq=False)
class Entry:
    parent: "Entry | None"
    name: str
    inode: Inode

    @property
    def chain(self) -> "list[Entry]":
        """The entries of the path, which end with this one."""
        return [*self.parent.chain, self] if self.parent else [self]

    @property
    def path(self) -> str:
        return "/".join(entry.name for entry in self.chain)

    def opens_for(self, user: User, bit: int) -> bool:
        return all(entry.inode.admits(user) for entry in self.chain[:-1]) and self.inode.allows(user, bit)
