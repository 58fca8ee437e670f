"""Runs history.py on all nodes at once. Its programs race with each other, which the model's operations never do."""

import subprocess
import sys
from pathlib import Path

from agents import MOUNT
from basics import NODES, NodeId, Violation, eventually, require
from model import Model
from operations import Operation

PROGRAM = [sys.executable, str(Path(__file__).with_name("history.py"))]
DIRECTORY = "races"
# The programs have made progress when they have printed so many more lines.
PROGRESS_LINES = 100


class Races:
    def __init__(self, model: Model, seed: int) -> None:
        self.model, self.cluster, self.path = model, model.cluster, f"{MOUNT}/{DIRECTORY}"
        model.agents[NODES[0]].value(Operation("mkdir", NODES[0], path=DIRECTORY))
        self.logs = [self.cluster.directory / f"races{node}" for node in NODES]
        self.further_lines = ""
        self.programs = []
        for index, (node, log) in enumerate(zip(NODES, self.logs)):
            log.write_text("")
            # The program opens its log itself, because a line that is under way to the host is lost with its node.
            command = ["sh", "-c", 'exec "$@" > "$0" 2> "$0.errors"', str(log), *PROGRAM, "run", self.path]
            command += [str(index), str(len(NODES)), str(seed)]
            self.programs.append(subprocess.Popen(self.cluster.in_view(node, command), stdin=subprocess.DEVNULL))
        self.await_progress()

    def _lines(self) -> list[str]:
        return [line for log in self.logs for line in log.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def _require_no_failure(self) -> None:
        for node, log, program in zip(NODES, self.logs, self.programs):
            if program.poll():
                raise Violation(f"the racing program of node {node} fails:\n{log.with_suffix('.errors').read_text()}")

    def await_progress(self) -> None:
        goal = len(self._lines()) + PROGRESS_LINES

        def check() -> None:
            has_ended = any(program.poll() is not None for program in self.programs)
            require(has_ended or len(self._lines()) >= goal, "the racing programs make no progress")

        eventually(self.cluster.patience, check)
        self._require_no_failure()

    def _run(self, node: NodeId, *arguments: str) -> None:
        self.further_lines += self.cluster.checked(self.cluster.in_view(node, [*PROGRAM, *arguments]))

    def sync(self, node: NodeId) -> None:
        """Syncs the filesystem. All that the programs have written so far must then survive a power cut."""
        self._run(node, "sync")
        self._require_no_failure()

    def stop(self) -> None:
        self.await_progress()
        self.model.agents[NODES[0]].value(Operation("mkdir", NODES[0], path=f"{DIRECTORY}/stop"))
        running = self.programs
        eventually(
            self.cluster.patience, lambda: require(None not in [each.poll() for each in running], "a race goes on")
        )
        self._require_no_failure()

    def find_after_power_cut(self) -> None:
        for node, program in zip(NODES, self.programs):
            program.wait()
            self._run(node, "find", self.path, str(len(NODES)))

    def verify(self) -> int:
        """Checks the history, and removes the programs' files. Returns the number of reads."""
        history = "".join(self._lines()) + self.further_lines
        checked = subprocess.run([*PROGRAM, "check"], input=history, capture_output=True, text=True)
        require(checked.returncode == 0, f"the racing programs have seen a wrong result:\n{checked.stderr}")
        self.model.agents[NODES[0]].value(Operation("remove_tree", NODES[0], path=DIRECTORY))
        self.cluster.fs(NODES[0], f"trash empty {self.path}")
        return int(checked.stdout)
