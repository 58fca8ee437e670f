"""What each snapshot must show, and how much old data a directory's snapshots keep."""

import collections
import itertools
import os
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import trees
from agents import MOUNT, Agent
from basics import KIB, PAGE, NodeId, is_within, require
from cluster import Cluster
from operations import Operation
from reference import CHUNK, FileId, Reference, identity

# A file's first bytes can be stored with its inode. They are kept apart from its first chunk.
INLINE_BYTES = 32 * KIB
# The filesystems under the stores need a few blocks for each object.
OBJECT_OVERHEAD = 32 * KIB


@dataclass
class FileState:
    data: bytes
    versions: collections.Counter[int]


@dataclass(eq=False)
class Snapshot:
    directory: str
    name: str
    tree: trees.Tree
    files: dict[FileId, FileState]
    # The reference has other times, so the first look at the snapshot fixes them.
    mtimes: dict[str, int] | None = None

    def path(self) -> str:
        return os.path.join(self.directory, ".snapshots", self.name)


class Snapshots:
    def __init__(self, cluster: Cluster, reference: Reference) -> None:
        self.cluster, self.reference = cluster, reference
        self.all: list[Snapshot] = []
        self.names = (f"s{number}" for number in itertools.count())

    def create(self, node: NodeId, directory: str) -> None:
        name, tree = next(self.names), self.reference.scan(directory)
        self.cluster.fs(node, f"snapshot create {MOUNT}/{directory} {name}")
        files = {}
        for path, entry in tree.items():
            if entry.is_file():
                file = identity(self.reference.root / directory / path)
                files[file] = FileState(entry.data, self.reference.files[file].versions.copy())
        self.all.append(Snapshot(directory, name, tree, files))

    def remove(self, node: NodeId, agent: Agent, snapshot: Snapshot) -> None:
        self.verify(node, agent, snapshot)
        self.cluster.fs(node, f"snapshot remove {MOUNT}/{snapshot.directory} {snapshot.name}")
        self.all.remove(snapshot)

    def verify(self, node: NodeId, agent: Agent, snapshot: Snapshot) -> None:
        path = snapshot.path()
        found = cast(trees.Tree, agent.value(Operation("scan", node, path=path, number=True)))
        trees.compare(f"{path} on node {node}", found, snapshot.tree)
        mtimes = {name: entry.mtime for name, entry in found.items()}
        snapshot.mtimes = snapshot.mtimes or mtimes
        changed = [name for name in mtimes if mtimes[name] != snapshot.mtimes[name]]
        require(not changed, f"{path} on node {node}: the times of {changed} have changed")
        error = agent.call(Operation("mkdir", node, path=f"{path}/new")).error
        require(error == "EROFS", f"mkdir in {path} gives {error}, not EROFS")

    def verify_list(self, node: NodeId) -> None:
        found = sorted(row["name"] for row in self.cluster.query(node, "snapshot list")["snapshots"])
        expected = sorted(snapshot.name for snapshot in self.all)
        require(found == expected, f"the snapshots are {found}, not {expected}")

    def paid_by(self, directory: str) -> list[Snapshot]:
        """The snapshots whose old data counts against a directory's quota, oldest first."""
        return [snapshot for snapshot in self.all if is_within(snapshot.directory, directory)]

    def kept_bytes(self, directory: str, present: dict[FileId, Path]) -> tuple[int, int]:
        """The least and the most that a directory pays for old data. `present` has the live and the trashed files.

        It pays at least for the bytes that exist nowhere else, and at most for the chunks that were touched.
        """
        histories = collections.defaultdict(list)
        for snapshot in self.paid_by(directory):
            for file, state in snapshot.files.items():
                histories[file].append(state)
        least = most = 0
        for file, states in histories.items():
            usage = self.reference.files[file]
            now = present[file].read_bytes() if file in present else b""
            least += _vanished_bytes([state.data for state in states] + [now])
            touched = {
                (chunk, state.versions[chunk])
                for state in states
                for chunk in range(-(-len(state.data) // CHUNK))
                if state.versions[chunk] != usage.versions[chunk]
            }
            most += sum(min(CHUNK, usage.largest_size - chunk * CHUNK) + PAGE for chunk, _ in touched)
            if file not in present:
                most += usage.largest_size + OBJECT_OVERHEAD
            # Any change of the size can save the inline bytes again.
            changed = [state for state in states if file not in present or state.versions != usage.versions]
            most += sum(min(INLINE_BYTES, len(state.data)) for state in changed)
        return least, most


def _vanished_bytes(contents: list[bytes]) -> int:
    """The bytes of a file's successive contents that no later one has. An append to a page replaces nothing."""
    total = 0
    for versions in itertools.zip_longest(*map(trees.pages, contents), fillvalue=b""):
        for at, page in enumerate(versions[:-1]):
            if not any(later.startswith(page) for later in versions[at + 1 :]):
                total += len(page) - page.count(0)
    return total
