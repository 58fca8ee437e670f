"""Chooses all that the soak does. The choice depends on the seed alone, and never on a result."""

import fcntl
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from basics import (
    AREAS,
    CHANGING_AREAS,
    DISKS_PER_NODE,
    KIB,
    MIB,
    NODES,
    PAGE,
    ROOT,
    SHARED_GROUP,
    USERS,
    NodeId,
    Uid,
    area_of,
    is_within,
)
from operations import Operation

# Each kind with its weight.
FILE_KINDS = {
    "read": 8,
    "write": 8,
    "load": 3,
    "store": 7,
    "truncate": 2,
    "allocate": 1,
    "punch": 2,
    "zero": 1,
    "fsync": 1,
    "lock": 4,
    "stat": 2,
}
NAME_KINDS = {
    "rewrite": 6,
    "unlink": 4,
    "rename": 4,
    "link": 3,
    "symlink": 1,
    "mkdir": 2,
    "rmdir": 1,
    "chmod": 1,
    "chown": 1,
    "chgrp": 1,
    "setxattr": 1,
    "listdir": 1,
    "stat": 1,
}
CHANGE_KINDS = {
    "snapshot": 6,
    "remove-snapshot": 1,
    "switch-trash": 2,
    "empty-trash": 1,
    "restore": 3,
    "undo": 1,
    "switch-quota": 2,
    "remake": 1,
    "restripe": 2,
    "setstripe": 1,
}
FAULT_KINDS = [
    "kill-data-daemon",
    "kill-ssid",
    "kill-node",
    "power-cut",
    "hang-disk",
    "fill-disk",
    "fill-disks",
    "drain",
    "troubled-drain",
    "add-copies",
    "passing-snapshot",
]
KINDS = [*{**FILE_KINDS, **NAME_KINDS, **CHANGE_KINDS}, "limit", "races", *FAULT_KINDS]
# The racing programs take any error for a fault, and cannot go on without one of them. Nor may a file change
# while one of its blocks is made to rot.
FAULTS_WITHOUT_RACES = {"kill-node", "fill-disk", "fill-disks", "troubled-drain"}

SUBDIRECTORIES, FILE_NAMES = ["d", "e"], ["f", "g", "h"]
ATTRIBUTES: dict[str, Sequence[int]] = {
    "chmod": [0o666, 0o666, 0o664, 0o600],
    "chown": USERS,
    "chgrp": [SHARED_GROUP, *USERS],
}
SLOTS = 4
# These flags make a descriptor bypass the page cache, which older kernels cannot combine with a shared mapping.
UNCACHED = [os.O_APPEND, os.O_DIRECT, os.O_SYNC]
BURSTS_BEFORE_FAULT, BURSTS_DURING_FAULT, CHANGES = 160, 80, 14
# After so many rounds everything is removed, to see that all space comes back.
ROUNDS_PER_EPOCH = 15


@dataclass(frozen=True)
class Change:
    """What an administrator does. `number` makes the remaining choices, among the things that exist by then."""

    kind: str
    node: NodeId
    path: str
    number: int

    def __str__(self) -> str:
        return f"node {self.node}: {self.kind} path={self.path} number={self.number}"


@dataclass(frozen=True)
class Fault:
    kind: str
    node: NodeId
    disk: int
    # From 0 to 1: how late the fault comes, how long it lasts, or how much space it leaves.
    degree: float

    def victims(self) -> list[NodeId]:
        return {"kill-node": [self.node], "power-cut": NODES}.get(self.kind, [])


@dataclass
class Round:
    number: int
    fault: Fault
    has_races: bool
    steps: list[Operation | Change] = field(default_factory=list)
    # If nodes die: what they sync just before, and one last write that they do not sync.
    synced: list[Operation] = field(default_factory=list)
    unsynced: Operation | None = None
    during_fault: list[Operation] = field(default_factory=list)


def rounds(seed: int, without: set[str]) -> Iterator[Round]:
    """Every fault comes once before any comes again."""
    chance, number = random.Random(seed), 0
    faults = [kind for kind in FAULT_KINDS if kind not in without] or ["none"]
    while True:
        for kind in chance.sample(faults, len(faults)):
            yield Planner(random.Random(f"{seed}/{number}"), without).round(number, kind)
            number += 1


class Planner:
    """Plans one round. Most operations go to a few files of one area, so that the nodes meet there."""

    def __init__(self, chance: random.Random, without: set[str]) -> None:
        self.chance, self.without = chance, set(without)
        self.nodes, self.syncs_writes = NODES, False
        # The flags of the files that have been opened, or that an operation has tried to open.
        self.slots: dict[tuple[NodeId, int], int] = {}
        self.area = chance.choice(list(AREAS))
        self.busy = [self._path_in(self.area) for _ in range(3)] + [self._path_in(chance.choice(list(AREAS)))]

    def round(self, number: int, fault_kind: str) -> Round:
        chance = self.chance
        fault = Fault(fault_kind, chance.choice(NODES), chance.randrange(DISKS_PER_NODE), chance.random())
        wants_races = chance.random() < 0.4 or fault_kind == "power-cut"
        planned = Round(
            number, fault, wants_races and fault_kind not in FAULTS_WITHOUT_RACES and "races" not in self.without
        )
        if number % ROUNDS_PER_EPOCH == 0:
            planned.steps += self._populate("")
        planned.steps += self._make_subdirectories(self.area)
        changes = [self._choose(CHANGE_KINDS) for _ in range(CHANGES)] + ["limit"] * chance.choice([0, 1, 2, 3])
        moments = [(chance.randrange(BURSTS_BEFORE_FAULT), kind) for kind in changes if kind not in self.without]
        for burst in range(BURSTS_BEFORE_FAULT):
            for change in [self._change(kind) for moment, kind in moments if moment == burst]:
                planned.steps += [change, *(self._populate(change.path) if change.kind == "remake" else [])]
            planned.steps += self._burst()
        if fault.victims():
            self._prepare_death(planned)
        if fault_kind == "fill-disk":
            # Only a write makes a file move off a full disk.
            self.without |= {"allocate", "zero", "load", "store"}
        self.syncs_writes = fault_kind == "fill-disks"
        planned.during_fault = [op for _ in range(BURSTS_DURING_FAULT) for op in self._burst()]
        return planned

    def _choose(self, weights: dict[str, int]) -> str:
        kinds = [kind for kind in weights if kind not in self.without]
        return self.chance.choices(kinds, [weights[kind] for kind in kinds])[0] if kinds else "stat"

    def _path_in(self, area: str) -> str:
        return os.path.join(area, self.chance.choice(["", "", *SUBDIRECTORIES]), self.chance.choice(FILE_NAMES))

    def _path(self) -> str:
        is_busy = self.chance.random() < 0.7
        return self.chance.choice(self.busy) if is_busy else self._path_in(self.chance.choice(list(AREAS)))

    def _user(self, path: str) -> Uid:
        return AREAS[area_of(path)] if self.chance.random() < 0.6 else self.chance.choice([ROOT, *USERS])

    def _size(self) -> int:
        """Sizes near the ends of pages, of inline data, of chunks and of stripes are likelier."""
        scale = self.chance.choice([100, PAGE, 32 * KIB, 32 * KIB, 256 * KIB, 256 * KIB, 512 * KIB, MIB])
        near_end = scale + self.chance.choice([-1, 0, 0, 1])
        return near_end if self.chance.random() < 0.3 else self.chance.randint(1, scale * 3 // 2)

    def _change(self, kind: str) -> Change:
        area = self.area if kind == "limit" or self.chance.random() < 0.4 else self.chance.choice(list(AREAS))
        path = {
            "snapshot": "" if self.chance.random() < 0.25 else area,
            "switch-quota": self.chance.choice(CHANGING_AREAS),
            "remake": self.chance.choice(list(AREAS)),
            "restripe": self._path(),
            "undo": f"{area}/{self.chance.choice(SUBDIRECTORIES)}",
        }.get(kind, area)
        return Change(kind, self.chance.choice(NODES), path, self.chance.randrange(1 << 20))

    def _make_subdirectories(self, area: str) -> list[Operation]:
        return [Operation("mkdir", self.chance.choice(NODES), AREAS[area], f"{area}/{name}") for name in SUBDIRECTORIES]

    def _populate(self, top: str) -> Iterator[Operation]:
        for area in (area for area in AREAS if is_within(area, top)):
            yield from self._make_subdirectories(area)
            for path in [self._path_in(area) for _ in range(4)]:
                yield from self._rewrite(self.chance.choice(NODES), AREAS[area], path)

    def _rewrite(self, node: NodeId, user: Uid, path: str) -> Iterator[Operation]:
        """Writes a file from its start in growing pieces, as a program's output does."""
        yield Operation("open", node, user, path, slot=SLOTS, number=os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        offset = 0
        for length in sorted(min(self._size(), MIB) for _ in range(3)):
            seed = self.chance.randrange(1 << 20)
            yield Operation("write", node, user, "", "", SLOTS, offset, length, seed, self.syncs_writes)
            offset += length
        yield Operation("close", node, user, slot=SLOTS)

    def _burst(self) -> Iterator[Operation]:
        chance, node = self.chance, self.chance.choice(self.nodes)
        if chance.random() < 0.4:
            yield from self._on_names(node)
            return
        slot, path = chance.randrange(SLOTS), self._path()
        user = self._user(path)
        if (node, slot) not in self.slots:
            flags = os.O_RDWR | os.O_CREAT | chance.choice([0] * 12 + [os.O_EXCL, os.O_TRUNC, *UNCACHED])
            self.slots[node, slot] = os.O_RDONLY if chance.random() < 0.1 else flags
            yield Operation("open", node, user, path, slot=slot, number=self.slots[node, slot])
        for _ in range(chance.choice([1, 2, 4])):
            yield self._on_file(self._choose(FILE_KINDS), node, user, slot)
        if chance.random() < 0.35:
            del self.slots[node, slot]
            yield Operation("close", node, user, slot=slot)

    def _on_file(self, kind: str, node: NodeId, user: Uid, slot: int) -> Operation:
        chance, flags = self.chance, self.slots[node, slot]
        if kind in ("load", "store") and (flags == os.O_RDONLY or flags & sum(UNCACHED)):
            kind = "read"
        if kind == "lock":
            family, mode = (
                chance.choice(["flock", "ofd", "posix"]),
                chance.choice([fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK]),
            )
            return Operation(kind, node, user, "", family, slot, chance.randrange(8), chance.randrange(8), mode)
        if kind in ("fsync", "stat", "truncate"):
            return Operation(kind, node, user, slot=slot, offset=self._size() if kind == "truncate" else 0)
        offset, length = chance.choice([0, self._size(), self._size()]), self._size()
        if kind not in ("write", "store"):
            return Operation(kind, node, user, slot=slot, offset=offset, length=length)
        is_synced = self.syncs_writes or chance.random() < 0.1
        return Operation(kind, node, user, "", "", slot, offset, length, chance.randrange(1 << 20), is_synced)

    def _on_names(self, node: NodeId) -> Iterator[Operation]:
        chance, kind, path = self.chance, self._choose(NAME_KINDS), self._path()
        area, user = area_of(path), self._user(path)
        directory, other_directory = (f"{area}/{name}" for name in chance.sample(SUBDIRECTORIES, 2))
        if kind == "rewrite":
            yield from self._rewrite(node, user, path)
        elif kind == "rename" and chance.random() < 0.15:
            yield Operation(kind, node, user, directory, other_directory)
        elif kind in ("rename", "link"):
            apart = [other for other in AREAS if other.split("/")[0] != area.split("/")[0]]
            yield Operation(
                kind, node, user, path, self._path_in(chance.choice(apart) if chance.random() < 0.1 else area)
            )
        elif kind in ("mkdir", "rmdir", "listdir"):
            yield Operation(kind, node, user, directory)
        elif kind == "symlink":
            yield Operation(kind, node, user, f"{os.path.dirname(path)}/link", f"missing{chance.randrange(100)}")
        elif kind == "setxattr":
            yield Operation(
                kind, node, user, path, chance.choice("ab"), length=chance.randrange(200), number=chance.randrange(99)
            )
        else:
            number = chance.choice(ATTRIBUTES[kind]) if kind in ATTRIBUTES else 0
            yield Operation(kind, node, ROOT if kind == "chown" else user, path, number=number)

    def _prepare_death(self, planned: Round) -> None:
        chance, victims = self.chance, planned.fault.victims()
        # A sync of the filesystem leaves out the mappings of other nodes.
        planned.synced += [Operation("fsync", node, slot=slot) for node, slot in self.slots if node in victims]
        for slot, path in enumerate([self._path(), self._path(), self._path(), f"{self.area}/last"], SLOTS):
            node, flags = chance.choice(victims), os.O_RDWR | os.O_CREAT | chance.choice([0, 0, os.O_SYNC])
            kind = "write" if flags & os.O_SYNC or "store" in self.without else chance.choice(["write", "store"])
            planned.synced += [
                Operation("open", node, path=path, slot=slot, number=flags),
                Operation("fsync", node, slot=slot),
                Operation(kind, node, ROOT, "", "", slot, self._size(), self._size(), slot, not flags & os.O_SYNC),
            ]
            planned.unsynced = Operation(
                "write", node, ROOT, path, "", slot, self._size(), self._size(), planned.number
            )
        self.slots = {(node, slot): flags for (node, slot), flags in self.slots.items() if node not in victims}
        # After a power cut the operations go on when the nodes are back.
        self.nodes = [node for node in NODES if node not in victims] or NODES
