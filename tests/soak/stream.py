"""Writes a large file beside a fault. The model's files are too short for gathered requests and direct I/O."""

import random
import subprocess
import sys

from agents import MOUNT
from basics import KIB, MIB, NODES, PAGE, eventually, require
from model import Model
from operations import Operation
from plan import Round

DIRECTORY = "stream"
BYTES = 32 * MIB
SYNC_BYTES = 10 * MIB
RECORDS = [128 * KIB, 300_001, MIB, MIB, 5 * MIB]
# Its log gets the length of the file after each fsync.
WRITER = f"""
import os, sys
data, file = open(sys.argv[1], "rb").read(), os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT)
log, record, at, synced = open(sys.argv[3], "a", buffering=1), int(sys.argv[4]), 0, 0
while at < len(data):
    at += os.write(file, data[at : at + record])
    if at >= min(synced + {SYNC_BYTES}, len(data)):
        os.fsync(file)
        print(synced := at, file=log)
"""


class Stream:
    def __init__(self, model: Model, planned: Round, seed: int) -> None:
        self.model, self.cluster, self.path = model, model.cluster, f"{MOUNT}/{DIRECTORY}/file"
        chance = random.Random(seed)
        (self.writer, self.reader), self.record = chance.sample(NODES, 2), chance.choice(RECORDS)
        self.is_killed = self.writer in planned.fault.victims()
        self.data = chance.randbytes(BYTES)
        self.copy, self.log = self.cluster.directory / "stream", self.cluster.directory / "stream.log"
        self.copy.write_bytes(self.data)
        self.log.write_text("0\n")
        self.program: subprocess.Popen[bytes] | None = None

    def _synced(self) -> int:
        return max(map(int, self.log.read_text().split()))

    def start(self) -> None:
        """Returns when the first part is synced, and the next is under way."""
        self.model.note(f"    node {self.writer} streams records of {self.record} bytes")
        self.model.agents[self.writer].value(Operation("mkdir", self.writer, path=DIRECTORY))
        command = [sys.executable, "-c", WRITER, str(self.copy), self.path, str(self.log), str(self.record)]
        self.program = subprocess.Popen(self.cluster.in_view(self.writer, command), stdin=subprocess.DEVNULL)
        eventually(self.cluster.patience, lambda: require(self._synced(), "the stream does not begin"))

    def verify(self) -> None:
        """Checks the file and removes it. What a killed writer had not synced may be missing, but not wrong."""
        if not self.program:
            return
        require(self.program.wait(self.cluster.patience) == 0 or self.is_killed, "the stream's writer has failed")
        self.cluster.checked(self.cluster.in_view(self.reader, ["cp", self.path, str(self.copy)]))
        found, synced = self.copy.read_bytes(), self._synced()
        require(found[:synced] == self.data[:synced], f"the stream's first {synced} bytes were synced, and differ")
        for at in range(synced, len(found), PAGE):
            page, right = found[at : at + PAGE], self.data[at : at + PAGE]
            is_right = page in (right, bytes(PAGE)) or all(byte in (0, own) for byte, own in zip(page, right))
            require(is_right, f"the stream has bytes near {at} that nobody wrote")
        self.model.agents[self.reader].value(Operation("remove_tree", self.reader, path=DIRECTORY))
        self.cluster.fs(self.reader, f"trash empty {MOUNT}/{DIRECTORY}")
