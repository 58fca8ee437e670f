"""Injects a round's fault, and makes the round's remaining operations while it lasts."""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import cast

import disks
from agents import MOUNT
from basics import DISKS_PER_NODE, MIB, NODES, NodeId, eventually, require
from disks import DISK_BYTES, Disk
from model import Model, Trouble
from operations import Operation
from plan import Round
from races import Races
from stream import Stream

# A store leaves this much of a disk free.
STORE_RESERVE = DISK_BYTES // 20
# A disk counts as hung after 10 s, so some hangs end before their store goes out of service, and some after.
HANG_SECONDS_MAX = 16
KILL_DELAY_MAX = 0.5
# Longer than an election, and too short for the supervisor to replace the daemon.
LEADER_PAUSE_SECONDS = 3


class FaultRun:
    def __init__(self, model: Model, planned: Round, races: Races | None, stream: Stream) -> None:
        self.stream = stream
        self.model, self.cluster, self.planned, self.races = model, model.cluster, planned, races
        self.node, self.degree = planned.fault.node, planned.fault.degree
        self.disk = self.cluster.object_disks[self.node][planned.fault.disk]

    def run(self) -> None:
        self.model.note(str(self.planned.fault))
        getattr(self, f"_{self.planned.fault.kind.replace('-', '_')}")()
        if self.races and self.planned.fault.kind != "power-cut":
            self.races.stop()
        self.cluster.await_health()
        self.model.trouble = None
        self.stream.verify()

    def _operate(self) -> None:
        for op in self.planned.during_fault:
            self.model.apply(op)

    _none = _operate

    def _beside(self, work: Callable[[], object]) -> None:
        """Operates while another thread does the work. Programs may only wait for it, so the model allows nothing."""
        done = ThreadPoolExecutor(1).submit(work)
        self._operate()
        done.result()

    def _commands(self, *commands: str) -> None:
        self._beside(lambda: [self.cluster.fs(self.node, words) for words in commands])

    def _drain(self) -> None:
        disk = f"{self.node}:{self.planned.fault.disk}"
        self._commands(f"drain {disk}", f"drain {disk} --cancel", "rebalance")

    def _troubled_drain(self) -> None:
        """The drained disk has the only intact copy of some blocks, and two leaders pause until they are deposed."""

        def pause_leaders() -> None:
            for _ in range(2):
                time.sleep(self.degree * KILL_DELAY_MAX)
                leader = self.cluster.leader(self.node)
                self.model.note(f"    pausing the leader, node {leader}")
                self.cluster.pause_daemon(leader, "ssid-data", LEADER_PAUSE_SECONDS)

        self._sync(self.node)
        others = [disk for node in NODES if node != self.node for disk in self.cluster.object_disks[node]]
        rotten = sum(disk.rot(name, self.degree) for name in self.disk.objects() for disk in others)
        self.model.note(f"    {rotten} blocks have rotted")
        paused = ThreadPoolExecutor(1).submit(pause_leaders)
        self._drain()
        paused.result()

    def _add_copies(self) -> None:
        self.stream.start()
        self._commands("config --copies 3", "status --wait", "config --copies 2")

    def _passing_snapshot(self) -> None:
        self.stream.start()
        self._commands(*[f"snapshot create {MOUNT} passing", f"snapshot remove {MOUNT} passing"] * 2)

    def _kill_daemon(self, name: str) -> None:
        def kill() -> None:
            time.sleep(self.degree * KILL_DELAY_MAX)
            self.model.note(f"    killing {name} of node {self.node}")
            self.cluster.kill_daemon(self.node, name)

        self.stream.start()
        self._beside(kill)
        self.cluster.start([self.node])

    def _kill_data_daemon(self) -> None:
        self._kill_daemon("ssid-data")

    def _kill_ssid(self) -> None:
        self._kill_daemon("ssid")

    def _hang_disk(self) -> None:
        def thaw() -> None:
            time.sleep(self.degree * HANG_SECONDS_MAX)
            disks.thaw(self.disk.point)
            self.model.note("    the disk works again")

        self.stream.start()
        self.disk.freeze()
        self._beside(thaw)

    def _fill(self, full: list[Disk]) -> None:
        for disk in full:
            disk.fill(STORE_RESERVE + int((self.degree - 0.3) * 2 * MIB))
        self._operate()
        self.model.close_all()
        for disk in full:
            disk.make_room()

        def check() -> None:
            causes = self.cluster.query(self.node, "status --wait")["causes"]
            require("low_space" not in causes, "the stores do not notice that they have room again")

        eventually(self.cluster.patience, check)

    def _fill_disk(self) -> None:
        """The other disks have room, so no write may fail, and the trash must stay whole."""
        self._sync(self.node)
        self._fill([self.disk])

    def _fill_disks(self) -> None:
        self._sync(self.node)
        self.model.trouble = Trouble.NO_SPACE
        self._fill([self.cluster.object_disks[node][disk] for node in NODES for disk in range(DISKS_PER_NODE)])
        self.model.trash.verify_remains(self.node)
        self.model.trash.empty(self.node)

    def _sync(self, node: NodeId) -> None:
        """A full store can lose stores into mappings, as docs/limits.md says, so those are written back first."""
        for holder, slot in self.model.slots:
            self.model.apply(Operation("fsync", holder, slot=slot))
        self.cluster.fs(node, "sync")

    def _kill_node(self) -> None:
        survivor = next(node for node in NODES if node != self.node)
        old = self._die()

        def check() -> None:
            require(self.cluster.states(survivor)[self.node] == "DOWN", f"node {self.node} is not DOWN")

        eventually(self.cluster.patience, check)
        self.model.trouble = Trouble.DEAD_NODE
        self._settle_last_write(survivor, old)
        self._operate()
        self.model.note(f"    starting node {self.node}")
        self.cluster.start([self.node])
        self.model.attach(self.node)

    def _power_cut(self) -> None:
        old = self._die()
        every_disk = [
            disk for node in NODES for disk in [self.cluster.state_disks[node], *self.cluster.object_disks[node]]
        ]
        for disk in every_disk:
            disk.cut_power()
        for disk in every_disk:
            disk.remount(self.cluster.patience)
        self.cluster.start(NODES)
        for node in NODES:
            self.model.attach(node)
        self.model.trouble = Trouble.DEAD_NODE
        self._settle_last_write(self.node, old)
        if self.races:
            self.races.find_after_power_cut()
        self._operate()

    def _die(self) -> bytes | None:
        """Kills the victims just after their last writes. Returns what the unsynced one may have replaced."""
        victims, last = self.planned.fault.victims(), self.planned.unsynced
        assert last
        if self.races:
            self.races.sync(self.node)
        else:
            self.cluster.fs(self.node, "sync")
        for op in self.planned.synced:
            if self.model.apply(op) and op.kind == "write":
                # A write that is refused halfway does not get to its sync.
                self.model.apply(Operation("fsync", op.node, slot=op.slot))
        slot = self.model.slots.get((last.node, last.slot))
        old = slot.file.read_bytes() if slot else None
        self.stream.start()
        self.model.apply(last)
        self.model.note(f"    killing the nodes {victims}")
        self.cluster.kill_nodes(victims)
        for node in victims:
            self.model.detach(node)
        return old

    def _settle_last_write(self, node: NodeId, old: bytes | None) -> None:
        if old is not None and self.planned.unsynced:
            path, agent = self.planned.unsynced.path, self.model.agents[node]
            self.model.note(f"    reading {path} on node {node}")
            agent.value(Operation("open", node, path=path, number=os.O_RDONLY))
            found = cast(bytes, agent.value(Operation("contents", node)))
            agent.value(Operation("close", node))
            self.model.reference.adopt(self.model.reference.root / path, old, found)
