"""The limits that have been set, the recount of every usage, and whether a limit explains a refusal."""

import collections
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

import trees
from agents import MOUNT
from basics import GIB, MIB, NodeId, eventually, is_within, require
from cluster import Cluster
from reference import CHUNK

# No run reaches this limit, but under it the nodes have to ask for credit.
GENEROUS = 64 * GIB
# A write can be refused 1 MiB before the limit, and the old data at its two ends is kept in whole chunks.
EARLY_REFUSAL = MIB + 2 * CHUNK


class Subject(NamedTuple):
    kind: Literal["user", "group", "dir"]
    # A number, or a path below the mount.
    name: str

    def __str__(self) -> str:
        return f"--{self.kind} {MOUNT}/{self.name}" if self.kind == "dir" else f"--{self.kind} {self.name}"


@dataclass
class Amount:
    """A usage, or limits, where 0 means none."""

    bytes: int = 0
    inodes: int = 0


class Quotas:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.limits: dict[Subject, Amount] = {}

    def has(self, directory: str) -> bool:
        return Subject("dir", directory) in self.limits

    def set(self, node: NodeId, subject: Subject, limits: Amount) -> None:
        self.cluster.fs(node, f"quota set {subject} --bytes {limits.bytes} --inodes {limits.inodes}")
        self.limits[subject] = limits

    def tight(self) -> list[Subject]:
        return [subject for subject, limits in self.limits.items() if limits.inodes or 0 < limits.bytes < GENEROUS]

    def lift(self, node: NodeId) -> None:
        for subject in self.tight():
            self.set(node, subject, Amount(GENEROUS))

    def subjects(self, path: str, uid: int, gid: int) -> list[Subject]:
        """Those that pay for a live file."""
        above = [subject for subject in self.limits if subject.kind == "dir" and is_within(path, subject.name)]
        return [Subject("user", str(uid)), Subject("group", str(gid)), *above]

    def reported(self, node: NodeId) -> dict[Subject, Amount]:
        """The usage according to `ssi fs quota`, which must also show the right limits."""
        usage, limits = collections.defaultdict(Amount), {}
        for row in self.cluster.query(node, "quota"):
            is_directory = row["kind"] == "directory"
            subject = (
                Subject("dir", row["name"][len(MOUNT) + 1 :]) if is_directory else Subject(row["kind"], str(row["id"]))
            )
            usage[subject] = Amount(row["bytes"], row["inodes"])
            if is_directory or row["bytes_limit"] or row["inodes_limit"]:
                limits[subject] = Amount(row["bytes_limit"] or 0, row["inodes_limit"] or 0)
        require(limits == self.limits, f"the limits are {limits}, not {self.limits}")
        return usage

    def explains(self, node: NodeId, subjects: Iterable[Subject], needed: Amount) -> bool:
        """Whether one of these lacks the room."""
        tight = [subject for subject in subjects if subject in self.tight()]
        usage: dict[Subject, Amount] = {}
        if tight:
            # The command fails if a daemon is killed under it.
            eventually(self.cluster.patience, lambda: usage.update(self.reported(node)))
        for subject in tight:
            used, limits = usage[subject], self.limits[subject]
            if used.bytes + needed.bytes + EARLY_REFUSAL > limits.bytes:
                return True
            if needed.inodes and 0 < limits.inodes < used.inodes + needed.inodes:
                return True
        return False

    def verify(self, node: NodeId, tree: trees.Tree, kept: Callable[[str], tuple[int, int]]) -> dict[Subject, Amount]:
        """Compares each usage with a recount of the whole tree, while no file is open. Returns the usage."""
        live: dict[Subject, Amount] = collections.defaultdict(Amount)
        for path, entry in {entry.inode: (path, entry) for path, entry in tree.items()}.values():
            for subject in self.subjects(path, entry.uid, entry.gid):
                live[subject].bytes += entry.allocated if entry.is_file() else 0
                live[subject].inodes += 1
        usage, complaints = self.reported(node), []
        for subject in sorted(live.keys() | usage.keys()):
            used, counted = usage[subject], live[subject]
            least, most = kept(subject.name) if subject.kind == "dir" else (0, 0)
            if used.inodes != counted.inodes or not least <= used.bytes - counted.bytes <= most:
                complaints.append(
                    f"{subject} pays for {used}, but has {counted}, and its snapshots keep {least} to {most} bytes"
                )
        require(not complaints, "\n".join(complaints))
        return usage
