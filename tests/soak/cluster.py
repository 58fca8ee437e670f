"""Three nodes on a bridge, each with a disk for its state and metadata, and two for its objects."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path
from typing import Any, BinaryIO

from basics import DISKS_PER_NODE, NODES, ROOT, SHARED_GROUP, NodeId, Uid, Violation, eventually, require
from disks import Disk
from sandbox import fuse_connections

LOG_LINES_SHOWN = 15


class Cluster:
    def __init__(self, directory: Path, store: str, failure_timeout: int) -> None:
        self.directory, self.failure_timeout = directory, failure_timeout
        # Only a hung call takes this long, and only a wrong result stays wrong for this long.
        self.patience, self.settling = 20 * failure_timeout + 60, 5 * failure_timeout
        self.state_disks = {node: Disk(directory, f"state{node}", store) for node in NODES}
        self.object_disks = {
            node: [Disk(directory, f"objects{node}.{number}", store) for number in range(DISKS_PER_NODE)]
            for node in NODES
        }
        self.keepers: dict[NodeId, subprocess.Popen[bytes]] = {}
        # Each aborts the FUSE connection of a running node. It stays open, since a later one may get the same number.
        self.abort_files: dict[NodeId, BinaryIO] = {}

    def create(self) -> None:
        script = "mount -t tmpfs -o mode=755 run /run; ip link add br0 type bridge; ip link set br0 up"
        for node in NODES:
            script += f"""
                ip netns add n{node}; ip link add v{node} master br0 up type veth peer name eth0 netns n{node}
                ip -n n{node} address add 10.0.0.{node}/24 dev eth0
                ip -n n{node} link set eth0 up; ip -n n{node} link set lo up"""
        subprocess.run(["sh", "-ec", script], check=True)
        for node in NODES:
            # Only a node that encrypts seals its own payloads.
            security = "authenticated" if node == NODES[-1] else "encrypted"
            machine = f"--address 10.0.0.{node} --name node{node} --security {security}"
            if node == NODES[0]:
                timeouts = f"--failure-timeout {self.failure_timeout}s --lease {self.failure_timeout * 500}ms"
                self.on_host(node, f"cluster init {machine} {timeouts}")
            else:
                token = re.findall(r"ssi1\S+", self.on_host(NODES[0], "addnode"))[0]
                self.on_host(node, f"node join {machine} --token {token}")
            stores = [disk.point / "ost" for disk in self.object_disks[node]]
            for store in stores:
                store.mkdir()
            settings = self._state(node) / "node.toml"
            # These nodes could share memory, but machines could not.
            text = re.sub(r"providers = .*", 'providers = ["tcp"]', settings.read_text())
            settings.write_text(f"ost_dirs = {json.dumps(list(map(str, stores)))}\n{text}")
            self.start([node])
        self.await_health()

    def _state(self, node: NodeId) -> Path:
        return self.state_disks[node].point / "ssi"

    def _ssi(self, node: NodeId) -> list[str]:
        return ["nsenter", f"--net=/run/netns/n{node}", "ssi", "--dir", str(self._state(node))]

    def in_view(self, node: NodeId, command: list[str]) -> list[str]:
        """The command line that runs a command in a node's view."""
        return [*self._ssi(node), "shell", "--", *command]

    def run(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=self.patience
            )
        except subprocess.TimeoutExpired:
            raise Violation(f"`{' '.join(command)}` has not ended within {self.patience} s") from None

    def checked(self, command: list[str]) -> str:
        ran = self.run(command)
        require(ran.returncode == 0, f"`{' '.join(command)}` exits with {ran.returncode}: {ran.stdout}{ran.stderr}")
        return ran.stdout

    def on_host(self, node: NodeId, words: str) -> str:
        return self.checked([*self._ssi(node), *words.split()])

    def fs_command(self, node: NodeId, words: str, user: Uid = ROOT) -> list[str]:
        as_user = f"setpriv --reuid {user} --regid {user} --groups {SHARED_GROUP}" if user != ROOT else ""
        return self.in_view(node, f"{as_user} ssi fs {words}".split())

    def fs(self, node: NodeId, words: str, user: Uid = ROOT) -> str:
        """Runs `ssi fs WORDS`, which must succeed."""
        return self.checked(self.fs_command(node, words, user))

    def query(self, node: NodeId, words: str, user: Uid = ROOT) -> Any:
        return json.loads(self.fs(node, f"{words} --json", user))

    def start(self, nodes: list[NodeId]) -> None:
        """Starts nodes, and waits until all running nodes see each other as UP."""

        def check() -> None:
            for node in nodes:
                # A start fails while a killed daemon still holds the state directory.
                if node not in self.keepers or self.keepers[node].poll() is not None:
                    with (self.directory / f"keeper{node}.log").open("ab") as log:
                        command = [*self._ssi(node), "node", "start"]
                        self.keepers[node] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            for asked in self.keepers:
                states = self.states(asked)
                require(all(states.get(node) == "UP" for node in self.keepers), f"node {asked} sees {states}")
            for node in nodes:
                device = self.checked(self.in_view(node, ["stat", "--cached=always", "--format=%Ld", "/ssi"])).strip()
                self.abort_files[node] = (fuse_connections(self.directory) / device / "abort").open("wb", buffering=0)

        eventually(self.patience, check)

    def states(self, asked: NodeId) -> dict[NodeId, str]:
        return {row["id"]: row["state"] for row in json.loads(self.on_host(asked, "nodes --json"))["nodes"]}

    def await_health(self) -> None:
        def check() -> None:
            status = self.query(NODES[0], "status --wait")
            stores = [disk["store"] for disk in status["disks"]]
            require(stores == ["up"] * len(NODES) * DISKS_PER_NODE, f"the stores are {stores}")

        eventually(self.patience, check)

    def processes(self, node: NodeId) -> dict[int, str]:
        """The names of a node's processes, by their pids in the soak's own pid namespace."""
        network, found = os.stat(f"/run/netns/n{node}"), {}
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.path.samestat((process / "ns/net").stat(), network):
                    found[int(process.name)] = (process / "comm").read_text().strip()
        return found

    def kill_daemon(self, node: NodeId, name: str) -> None:
        def daemons() -> set[int]:
            return {pid for pid, other in self.processes(node).items() if other == name}

        old = daemons()
        require(old, f"node {node} has no {name}")
        _kill(sorted(old))
        eventually(self.patience, lambda: require(daemons() - old, f"{name} of node {node} is not restarted"))

    def leader(self, asked: NodeId) -> NodeId:
        leaders: list[NodeId] = []

        def check() -> None:
            # The command fails while files lack a copy, but prints its table.
            table = self.run(self.fs_command(asked, "status")).stdout
            leaders.extend(NodeId(int(node)) for node in re.findall(r"^(\d+) +leader", table, re.MULTILINE))
            require(leaders, "the metadata has no leader")

        eventually(self.patience, check)
        return leaders[0]

    def pause_daemon(self, node: NodeId, name: str, seconds: float) -> None:
        pids = [pid for pid, other in self.processes(node).items() if other == name]
        require(pids, f"node {node} has no {name}")
        _kill(pids, signal.SIGSTOP)
        time.sleep(seconds)
        _kill(pids, signal.SIGCONT)

    def kill_nodes(self, nodes: list[NodeId]) -> None:
        def check() -> None:
            left = {pid: name for node in nodes for pid, name in self.processes(node).items()}
            # The daemons go first, so that they cannot store what the dying programs leave behind.
            _kill(sorted(left, key=lambda pid: (left[pid] != "ssi-keeper", left[pid] != "ssid-data")))
            # A machine's kernel would die too. Here an invalidation can wait unkillably for a page of a dead daemon.
            for node in nodes:
                self.abort_files[node].write(b"1")
            require(not left, f"these processes survive SIGKILL: {left}")

        eventually(self.patience, check)
        for node in nodes:
            self.keepers.pop(node).wait()
            self.abort_files.pop(node).close()

    def log_tails(self) -> str:
        logs = [log for node in NODES for log in sorted(self._state(node).glob("ssid*.log"))]
        tails = ((log, log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]) for log in logs)
        return "\n".join(line for log, lines in tails for line in [f"--- {log.relative_to(self.directory)}", *lines])


def _kill(pids: list[int], number: signal.Signals = signal.SIGKILL) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
