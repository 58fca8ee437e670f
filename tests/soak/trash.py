"""What the trash must have. Its files are hard links outside the reference's tree."""

import contextlib
import itertools
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from agents import MOUNT
from basics import ROOT, NodeId, Uid, area_of, require
from cluster import Cluster
from reference import Reference

KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}


@dataclass(eq=False)
class TrashEntry:
    area: str
    name: str
    kind: str
    uid: Uid
    # The link that keeps a regular file.
    holder: Path | None


@dataclass
class Listed:
    """An entry as `ssi fs trash list` names it."""

    entry: TrashEntry
    id: str
    path: str


class Trash:
    def __init__(self, cluster: Cluster, reference: Reference) -> None:
        self.cluster, self.reference, self.is_on = cluster, reference, False
        self.entries: list[TrashEntry] = []
        self.holders = (reference.disk.point / f"trashed{number}" for number in itertools.count())

    @contextlib.contextmanager
    def receiving(self, path: str) -> Iterator[None]:
        """Surrounds a call on the reference that has removed or replaced this name on /ssi."""
        file, entry = self.reference.root / path, None
        if self.is_on and os.path.lexists(file):
            old = file.lstat()
            holder = next(self.holders) if stat.S_ISREG(old.st_mode) else None
            entry = TrashEntry(area_of(path), file.name, KINDS[stat.S_IFMT(old.st_mode)], Uid(old.st_uid), holder)
            if holder:
                os.link(file, holder)
        yield
        if entry:
            self.entries.append(entry)

    def files(self) -> list[Path]:
        return [entry.holder for entry in self.entries if entry.holder]

    def switch(self, node: NodeId, is_on: bool) -> None:
        # Turning it off discards its entries only in the background, so turning it on again could save some.
        if self.is_on and not is_on:
            self.empty(node)
        self.cluster.fs(node, f"config --trash {'1d' if is_on else 0}")
        self.is_on = is_on

    def empty(self, node: NodeId, user: Uid = ROOT) -> None:
        before = [] if user == ROOT else self.verify(node)
        self.cluster.fs(node, "trash empty", user)
        # A directory stays while it has entries of other users, who need it to restore those.
        left = {row["id"]: row["path"] for row in self.cluster.query(node, "trash list")} if before else {}
        needed = [
            listed.entry
            for listed in before
            if listed.id in left and any(path.startswith(f"{left[listed.id]}/") for path in left.values())
        ]
        for entry in self._of(user):
            if entry.kind != "directory" or entry not in needed:
                self.entries.remove(entry)
            if entry.holder:
                entry.holder.unlink()

    def verify(self, node: NodeId, user: Uid = ROOT) -> list[Listed]:
        """Checks that a user sees exactly their own entries, oldest first."""
        rows, entries = self.cluster.query(node, "trash list", user), self._of(user)
        for at, (row, entry) in enumerate(itertools.zip_longest(rows, entries)):
            complaint = (
                f"user {user} sees {len(rows)} of {len(entries)} in the trash; number {at} is {row}, not {entry}"
            )
            require(row and entry and _matches(row, entry), complaint)
        return [Listed(entry, row["id"], row["path"]) for row, entry in zip(rows, entries)]

    def verify_remains(self, node: NodeId) -> None:
        """After the trash may have given way, it must have some of its entries in their order."""
        entries = iter(self.entries)
        for row in self.cluster.query(node, "trash list"):
            require(any(_matches(row, entry) for entry in entries), f"the trash has the unknown entry {row}")

    def take(self, entry: TrashEntry, path: str) -> None:
        """Follows a restore of a regular file."""
        assert entry.holder
        self.entries.remove(entry)
        os.link(entry.holder, self.reference.root / path)
        entry.holder.unlink()

    def _of(self, user: Uid) -> list[TrashEntry]:
        return [entry for entry in self.entries if user in (ROOT, entry.uid)]


def _matches(row: dict[str, object], entry: TrashEntry) -> bool:
    # The directories between the area and the name may have been renamed since.
    path = str(row["path"])
    is_there = path.startswith(f"{MOUNT}/{entry.area}") and os.path.basename(path) == entry.name
    return is_there and (row["kind"], row["uid"]) == (entry.kind, entry.uid)
