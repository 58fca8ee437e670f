"""A process that executes operations, and the handle through which the soak sends them to it.

agents.py ROOT LIBRARY   serves operations on standard input and output
"""

import contextlib
import os
import subprocess
import sys
from multiprocessing.connection import Connection
from pathlib import Path

from basics import Violation, require
from operations import Executor, Operation, Outcome

MOUNT = "/ssi"


def command(root: str, library: Path) -> list[str]:
    return [sys.executable, "-B", __file__, root, str(library)]


class Agent:
    def __init__(self, command_line: list[str], patience: float) -> None:
        self.patience = patience
        (its_input, requests), (replies, its_output) = os.pipe(), os.pipe()
        self.process = subprocess.Popen(command_line, stdin=its_input, stdout=its_output)
        os.close(its_input)
        os.close(its_output)
        self.requests, self.replies = Connection(requests, readable=False), Connection(replies, writable=False)

    def call(self, op: Operation) -> Outcome:
        try:
            self.requests.send(op)
            require(self.replies.poll(self.patience), f"{op}: no result within {self.patience} s")
            outcome: Outcome = self.replies.recv()
        except (EOFError, BrokenPipeError):
            raise Violation(f"{op}: the program has ended with {self.process.wait()}") from None
        return outcome

    def value(self, op: Operation) -> object:
        """The result of an operation that must succeed."""
        outcome = self.call(op)
        require(outcome.error is None, f"{op}: fails with {outcome.error}")
        return outcome.value

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def serve(root: str, library: str) -> None:
    executor = Executor(library, is_reference=root != MOUNT)
    requests, replies = Connection(0, writable=False), Connection(1, readable=False)
    os.chdir(root)
    os.umask(0)
    with contextlib.suppress(EOFError):
        while True:
            replies.send(executor.execute(requests.recv()))


if __name__ == "__main__":
    serve(*sys.argv[1:])
