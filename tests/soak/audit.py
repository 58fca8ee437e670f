"""The checks of the whole filesystem that end each round, and the search for leaked space."""

import os
from typing import cast

import trees
from basics import AREAS, KIB, MIB, NODES, ROOT, SHARED_GROUP, USERS, NodeId, Uid, eventually, require
from model import Model
from operations import Operation
from quotas import Amount, Subject
from reference import identity
from snapshots import INLINE_BYTES, OBJECT_OVERHEAD

# The filesystem of an empty store keeps the directories and the inodes that it has once needed.
EMPTY_STORE_GROWTH = 8 * MIB


class Auditor:
    def __init__(self, model: Model) -> None:
        self.model, self.cluster, self.reference = model, model.cluster, model.reference
        self.stores = [disk for disks in self.cluster.object_disks.values() for disk in disks]
        self.free_when_empty = [disk.free_bytes() for disk in self.stores]

    def audit(self, number: int) -> None:
        """The number chooses the node, the user and the snapshot that look or are looked at."""
        model, node = self.model, NODES[number % len(NODES)]
        model.close_all()
        model.note(f"audit on node {node}")
        expected = self.reference.scan()
        trees.compare(f"the filesystem on node {node}", self._scan(node, drops_cache=number % 2 == 1), expected)
        model.trash.verify(node)
        model.trash.verify(node, USERS[number % len(USERS)])
        model.snapshots.verify_list(node)
        if snapshots := model.snapshots.all:
            model.snapshots.verify(node, model.agents[node], snapshots[number % len(snapshots)])
        usage: dict[Subject, Amount] = {}
        # A replaced file shows in the usage for some seconds, and so do the files that a dead node had open.
        eventually(self.cluster.settling, lambda: usage.update(self._verify_usage(node, expected)))
        self.cluster.fs(node, "check")
        for subject in model.quotas.tight():
            self._verify_refusal(node, subject, usage[subject])

    def _scan(self, node: NodeId, drops_cache: bool = False) -> trees.Tree:
        return cast(trees.Tree, self.model.agents[node].value(Operation("scan", node, number=drops_cache)))

    def _verify_usage(self, node: NodeId, expected: trees.Tree) -> dict[Subject, Amount]:
        tree, files = self._scan(node), {identity(file): file for file in self.model.trash.files()}
        for path, entry in expected.items():
            if entry.is_file():
                file = identity(self.reference.root / path)
                files[file] = self.reference.root / path
                # The recount sums the blocks that /ssi shows, so these must be right themselves.
                least = sum(len(page) - page.count(0) for page in trees.pages(entry.data))
                has_unknown_holes = self.reference.files[file].has_unknown_holes
                most = (entry.size if has_unknown_holes else entry.allocated) + INLINE_BYTES + OBJECT_OVERHEAD
                allocated = tree[path].allocated
                require(least <= allocated <= most, f"{path} has {allocated} bytes of blocks, not {least} to {most}")
        return self.model.quotas.verify(node, tree, lambda directory: self.model.snapshots.kept_bytes(directory, files))

    def _verify_refusal(self, node: NodeId, subject: Subject, used: Amount) -> None:
        """Whoever has reached a limit cannot write a new file."""
        limits = self.model.quotas.limits[subject]
        if used.bytes < limits.bytes and not 0 < limits.inodes <= used.inodes:
            return
        if subject.kind == "dir":
            area, user = subject.name, AREAS[subject.name]
        else:
            area, user = ("lab", ROOT) if subject.name == str(SHARED_GROUP) else ("bob", Uid(int(subject.name)))
        path, apply = f"{area}/probe", self.model.apply
        error = apply(Operation("open", node, user, path, slot=0, number=os.O_WRONLY | os.O_CREAT))
        error = error or apply(Operation("write", node, user, slot=0, length=64 * KIB))
        require(error == "EDQUOT", f"{subject} has {used} of {limits}, but a new file gives {error or 'success'}")
        apply(Operation("close", node, slot=0))
        apply(Operation("unlink", node, path=path))

    def verify_emptiness(self) -> None:
        """With all files, snapshots and the trash gone, nobody may pay for anything, and the stores must be empty."""

        def check() -> None:
            self._verify_usage(NODES[0], self.reference.scan())
            files = self.cluster.query(NODES[0], "status")["files"]
            require(files == 0, f"the empty filesystem counts {files} files")
            for disk, free in zip(self.stores, self.free_when_empty):
                left = [str(file) for file in disk.point.glob("ost/*/*/*")]
                require(not left, f"the empty filesystem has left {len(left)} files in a store, such as {left[:4]}")
                lost = free - disk.free_bytes()
                require(lost <= EMPTY_STORE_GROWTH, f"{disk.point} has lost {lost} bytes")

        eventually(self.cluster.patience, check)
