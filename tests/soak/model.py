"""Makes each operation on /ssi and on the reference, and requires the same bytes and the same errno.

Each node has a program in its view, and a twin of that program on the reference, so the kernel itself says what open
files, mappings, locks and permissions must do. Only the refusals that a local disk does not have are modelled here.
"""

import contextlib
import dataclasses
import enum
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import cast

import agents
import trees
from agents import MOUNT, Agent
from basics import NODES, NodeId, area_of, eventually, require
from cluster import Cluster
from operations import Operation, Outcome
from quotas import Amount, Quotas, Subject
from reference import FileId, Reference, identity
from snapshots import Snapshots
from trash import Trash

# These can need space for a file's data, or for the old data that a snapshot keeps.
DATA_KINDS = {"write", "allocate", "zero", "load", "store", "punch", "truncate"}
CREATING_KINDS = {"open", "mkdir", "symlink"}


@dataclasses.dataclass
class Slot:
    path: str
    flags: int
    # The twin's descriptor in /proc, which leads to the file even if that has no name any more.
    file: Path


class Trouble(enum.Enum):
    """A fault that allows results which are wrong otherwise."""

    NO_SPACE = enum.auto()
    DEAD_NODE = enum.auto()


class Model:
    def __init__(self, cluster: Cluster, note: Callable[[str], None]) -> None:
        self.cluster, self.note = cluster, note
        self.reference = Reference(cluster.directory)
        self.trash, self.snapshots = Trash(cluster, self.reference), Snapshots(cluster, self.reference)
        self.quotas = Quotas(cluster)
        self.trouble: Trouble | None = None
        self.operations = self.refusals = 0
        self.slots: dict[tuple[NodeId, int | None], Slot] = {}
        # The files whose pages a node may have stored into and not written back.
        self.dirty: set[tuple[NodeId, FileId]] = set()
        # The files whose new owner a node's kernel may not know yet.
        self.given_away: set[tuple[NodeId, FileId]] = set()
        self.agents: dict[NodeId, Agent] = {}
        self.twins: dict[NodeId, Agent] = {}
        self.library = cluster.directory / "pages.so"
        subprocess.run(["gcc", "-shared", "-fPIC", "-o", self.library, Path(__file__).with_name("pages.c")], check=True)
        for node in NODES:
            self.attach(node)

    def attach(self, node: NodeId) -> None:
        patience = self.cluster.patience
        self.agents[node] = Agent(self.cluster.in_view(node, agents.command(MOUNT, self.library)), patience)
        self.twins[node] = Agent(agents.command(str(self.reference.root), self.library), patience)

    def detach(self, node: NodeId) -> None:
        """Follows the death of a node, which closes its files and releases its locks."""
        self.agents.pop(node).kill()
        self.twins.pop(node).kill()
        self.slots = {key: slot for key, slot in self.slots.items() if key[0] != node}

    def close_all(self) -> None:
        for node, slot in list(self.slots):
            self.apply(Operation("close", node, slot=slot))
        self.dirty.clear()

    def apply(self, op: Operation) -> str | None:
        """Returns the error, if any. An operation on a file that could not be opened is left out."""
        slot = self.slots.get((op.node, op.slot))
        if op.slot is not None and op.kind != "open" and not slot:
            return "EBADF"
        self.operations += 1
        self.note(f"{op} ({slot.path})" if slot else str(op))
        self._touch(op, slot)
        self._refresh_owners(op)
        if slot and op.kind == "store":
            self.dirty.add((op.node, identity(slot.file)))
        elif slot and op.kind == "fsync":
            self.dirty.discard((op.node, identity(slot.file)))
        found = self.agents[op.node].call(op)
        if found.error:
            self.note(f"    {found.error}" + (f" after {found.accepted} bytes" if found.accepted else ""))
        if found.error in ("EDQUOT", "ENOSPC", "SIGBUS") or (found.error == "EIO" and op.is_synced):
            self._follow_refusal(op, slot, found)
        elif not self._is_stopped_at_boundary(op, found):
            self._compare(op, found, self._follow(op, found))
        return found.error

    def _touch(self, op: Operation, slot: Slot | None) -> None:
        """Records the range of a file that an operation can make the snapshots keep, even if it fails."""
        named = self.reference.root / op.path
        if op.kind == "open" and op.number & os.O_TRUNC and named.is_file():
            self.reference.touch(named, 0, named.stat().st_size)
        if not slot or op.kind not in DATA_KINDS:
            return
        size = slot.file.stat().st_size
        if op.kind in ("load", "store"):
            # A page fault also concerns the pages that are read ahead.
            self.reference.touch(slot.file, 0, size)
            self.reference.files[identity(slot.file)].has_unknown_holes = True
        elif op.kind == "truncate":
            self.reference.touch(slot.file, min(size, op.offset), max(size, op.offset))
        else:
            offset = size if op.kind == "write" and slot.flags & os.O_APPEND else op.offset
            self.reference.touch(slot.file, min(size, offset), offset + op.length)

    def _refresh_owners(self, op: Operation) -> None:
        """Calls stat where docs/limits.md asks for that after another node's chown."""
        if op.kind not in ("chown", "chmod", "chgrp", "unlink", "rename", "link"):
            return
        for path in filter(None, [op.path, op.other]):
            if not (file := self.reference.root / path).is_file():
                continue
            key = (op.node, identity(file))
            if op.kind == "chown":
                self.given_away |= {(node, identity(file)) for node in NODES if node != op.node}
            elif key in self.given_away and (op.kind == "link" or op.user == file.stat().st_uid):
                self.agents[op.node].value(Operation("stat", op.node, path=path))
                self.given_away.remove(key)

    def _is_stopped_at_boundary(self, op: Operation, found: Outcome) -> bool:
        """The plan links and renames only within an area, or across the boundary of a directory quota."""
        if op.kind not in ("link", "rename") or area_of(op.path) == area_of(op.other):
            return False
        require(found.error, f"{op}: crosses the boundary of a quota")
        return found.error == "EXDEV" and (self.reference.root / op.path).exists()

    def _follow(self, op: Operation, found: Outcome) -> Outcome:
        """Makes an operation on the reference."""
        twin, removed = self.twins[op.node], self._removed_name(op) if found.error is None else None
        with self.trash.receiving(removed) if removed else contextlib.nullcontext():
            expected = twin.call(op)
        if op.kind == "open" and expected.error is None:
            descriptor = twin.value(Operation("descriptor", op.node, slot=op.slot))
            self.slots[op.node, op.slot] = Slot(op.path, op.number, Path(f"/proc/{twin.process.pid}/fd/{descriptor}"))
        elif op.kind == "close":
            del self.slots[op.node, op.slot]
        return expected

    def _removed_name(self, op: Operation) -> str | None:
        if op.kind == "rename":
            source, target = self.reference.root / op.path, self.reference.root / op.other
            return op.other if source.exists() and target.exists() and not source.samefile(target) else None
        return op.path if op.kind in ("unlink", "rmdir") else None

    def _compare(self, op: Operation, found: Outcome, expected: Outcome) -> None:
        if op.kind == "lock" and found.error and not expected.error and self.trouble is Trouble.DEAD_NODE:
            # The leader releases a node's locks some time after that node is DOWN.
            return eventually(self.cluster.settling, lambda: self.agents[op.node].value(op))
        require(
            found.error == expected.error, f"{op}: gives {found.error or 'success'}, not {expected.error or 'success'}"
        )
        if isinstance(found.value, bytes) and isinstance(expected.value, bytes):
            trees.compare_bytes(f"{op}: the result", found.value, expected.value)
        require(found == expected, f"{op}: gives {found.value!r:.200}, not {expected.value!r:.200}")

    def _follow_refusal(self, op: Operation, slot: Slot | None, found: Outcome) -> None:
        """A refused operation changes nothing, apart from the bytes that it had accepted before."""
        self.refusals += 1
        require(op.kind not in ("close", "fsync"), f"{op}: gives {found.error}, so an accepted write or store is lost")
        lacks_space = self.trouble is Trouble.NO_SPACE and found.error != "EDQUOT"
        if lacks_space:
            require(op.kind in DATA_KINDS or op.kind == "open", f"{op}: gives {found.error}, but needs no space")
        else:
            is_explained = found.error in ("EDQUOT", "SIGBUS") and self._is_at_quota(op, slot)
            require(is_explained, f"{op}: gives {found.error}, although it needs no room or has enough")
        # The kernel copies a write into the pages before it asks, and the dirty ones are written back all the same.
        may_land = slot and op.kind == "write" and (op.node, identity(slot.file)) in self.dirty
        if slot and (may_land or (lacks_space and op.kind not in ("load", "truncate"))):
            # A full store can lose bytes that were accepted. That is why the plan syncs each write then.
            old, agent = slot.file.read_bytes(), self.agents[op.node]
            self.twins[op.node].value(op)
            agent.value(Operation("forget_loss", op.node, slot=op.slot))
            self.reference.adopt(slot.file, old, cast(bytes, agent.value(Operation("contents", op.node, slot=op.slot))))
        elif found.accepted and op.kind != "load":
            self.twins[op.node].value(dataclasses.replace(op, length=found.accepted))

    def _is_at_quota(self, op: Operation, slot: Slot | None) -> bool:
        named = self.reference.root / op.path
        if op.kind in CREATING_KINDS and not os.path.lexists(named):
            parent = named.parent.stat()
            gid = parent.st_gid if parent.st_mode & 0o2000 else op.user
            return self.quotas.explains(op.node, self.quotas.subjects(op.path, op.user, gid), Amount(inodes=1))
        if op.kind == "setxattr":
            owners = self.quotas.subjects(op.path, named.stat().st_uid, named.stat().st_gid)
            return self.quotas.explains(op.node, owners, Amount(op.length))
        if op.kind == "chgrp":
            return self.quotas.explains(op.node, [Subject("group", str(op.number))], Amount(named.stat().st_size, 1))
        empties = op.kind == "open" and op.number & os.O_TRUNC
        if not empties and not (slot and op.kind in DATA_KINDS):
            return False
        path, file = (slot.path, slot.file) if slot else (op.path, named)
        attributes, data = file.stat(), file.read_bytes()
        subjects = self.quotas.subjects(path, attributes.st_uid, attributes.st_gid)
        if not slot or not _may_allocate(op, slot, data):
            # Only the old data can lack room, and only a directory with snapshots pays for that.
            subjects = [each for each in subjects if each.kind == "dir" and self.snapshots.paid_by(each.name)]
        return self.quotas.explains(op.node, subjects, Amount(op.length or len(data)))


def _may_allocate(op: Operation, slot: Slot, data: bytes) -> bool:
    if op.kind in ("punch", "truncate"):
        return False
    grows = op.kind not in ("load", "store") and (slot.flags & os.O_APPEND or op.offset + op.length > len(data))
    return bool(grows) or not all(trees.pages(data))
