"""One node's part in the history test: random operations on shared files, one line of output for each.

Every register has one writer, which stores growing numbers. A line is `write|read|sync|found REGISTER VALUE BEGIN END`.
A line `hold KIND IS_EXCLUSIVE BEGIN END` tells of a file lock.
All nodes also race on the same names and files, and fail at any result or errno that a local disk would not give.

    run DIRECTORY INDEX NODES SEED   operates until the file `stop` appears in the directory
    sync                             makes all registers durable
    find DIRECTORY NODES             reads all registers after a power cut
    check                            checks the lines of all nodes, and prints the number of reads
"""
import bisect
import collections
import contextlib
import fcntl
import itertools
import mmap
import os
import random
import struct
import subprocess
import sys
import time
from pathlib import Path

KINDS = "small large replaced mode name log mapped link strided followed dated scanned".split()
LARGE_OFFSET = (1 << 20) - 4096
SLOT = 512
LISTED = [f"{number:0200}" for number in range(30)]
RECORD = 10_000
# A value of a strided register is written to this many slots, after the inline data, which takes a range lock.
BURST, STRIDED_OFFSET = 8, 1 << 16
# A value of a followed register is appended this many times, through a descriptor that stays open.
LINES, LINE = 40, 200
# A value of a scanned register begins each of these blocks. A read takes the next block, which may have been read ahead.
BLOCKS, BLOCK = 12, 1 << 18


def is_export() -> bool:
    """An export has neither shared mappings nor stripes."""
    return os.path.exists("../is-export")


def number(data: bytes) -> int:
    return struct.unpack("<Q", data[:8])[0]


class Registers:
    def __init__(self, nodes: int, own: int, chance: random.Random) -> None:
        self.own, self.chance = own, chance
        # All nodes store into different parts of one page.
        self.shared = os.open("mapped", os.O_RDWR | os.O_CREAT)
        os.pwrite(self.shared, bytes(8), nodes * SLOT)
        if "mapped" in KINDS:
            self.mapping = mmap.mmap(self.shared, nodes * SLOT)
        self.kept_open: dict[str, int] = {}
        self.strided = os.open("strided", os.O_RDWR | os.O_CREAT)
        self.stride = nodes * SLOT
        # The descriptor of each followed file, and how much of it has been read.
        self.followers: dict[str, tuple[int, int]] = {}
        self.scanners: dict[str, int] = {}

    def create(self) -> None:
        own = self.own
        os.mkdir(f"name{own}")
        for kind, value in [("mode", b""), ("log", b""), ("small", bytes(8)), ("large", b"")]:
            with open(f"{kind}{own}", "wb") as file:
                file.write(value)
        self.appender = os.open(f"followed{own}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        for kind in ["large", "replaced", "mode", "name", "link", "strided", "dated", "scanned"]:
            self.write(kind, 0)

    def write(self, kind: str, value: int) -> None:
        path, data = f"{kind}{self.own}", struct.pack("<Q", value)
        if kind in ("small", "large", "log"):
            file = os.open(path, os.O_WRONLY | (os.O_APPEND if kind == "log" else 0))
            if kind == "log":
                os.write(file, data * 100)
            else:
                os.pwrite(file, data * (1 if kind == "small" else 2048), 0 if kind == "small" else LARGE_OFFSET)
            os.close(file)
        elif kind == "replaced":
            with open(f"{path}.new", "wb") as new:
                new.write(data * self.chance.choice([1, 9000]))
            os.rename(f"{path}.new", path)
        elif kind == "strided":
            # A new descriptor has wasted no range locks yet.
            os.close(self.strided)
            self.strided = os.open("strided", os.O_RDWR)
            for slot in range(BURST):
                os.pwrite(self.strided, data, STRIDED_OFFSET + slot * self.stride + self.own * SLOT)
        elif kind == "followed":
            for _ in range(LINES):
                os.write(self.appender, data * (LINE // 8))
        elif kind == "scanned":
            file = os.open(path, os.O_WRONLY | os.O_CREAT)
            for block in range(BLOCKS):
                os.pwrite(file, data, block * BLOCK)
            os.close(file)
        elif kind == "link":
            os.symlink(str(value), f"{path}.new")
            os.rename(f"{path}.new", path)
        elif kind == "mode":
            os.utime(path, (value, value))
        elif kind == "dated":
            self.write_dated(path, value)
        elif kind == "name":
            os.mkdir(f"{path}/{value}")
            if value > 3:
                os.rmdir(f"{path}/{value - 4}")
        elif self.chance.random() < 0.5:
            os.pwrite(self.shared, data, self.own * SLOT)
        else:
            self.mapping[self.own * SLOT : self.own * SLOT + 8] = data

    def write_dated(self, path: str, value: int) -> None:
        """Sets the time of a file whose data is still buffered, as tar does, or of one that has just been closed, as rsync does."""
        with open(f"{path}.new", "wb", buffering=0) as new:
            new.write(bytes(40_000))
            if is_set := self.chance.random() < 0.6:
                os.utime(new.fileno(), (value, value))
        if not is_set:
            os.utime(f"{path}.new", (value, value))
        os.rename(f"{path}.new", path)

    def read(self, kind: str, node: int) -> int:
        path = f"{kind}{node}"
        if kind in ("mode", "dated"):
            return int(os.stat(path).st_mtime)
        if kind == "link":
            return int(os.readlink(path))
        if kind == "name":
            # The directory has few names, and one request lists them all.
            value = max(map(int, os.listdir(path)))
            while os.path.exists(f"{path}/{value + 1}"):
                value += 1
            return value
        if kind == "log":
            return os.stat(path).st_size // 800
        if kind == "followed":
            return self.follow(path)
        if kind == "scanned":
            return self.scan(path)
        if kind == "strided":
            return number(os.pread(self.strided, 8, STRIDED_OFFSET + (BURST - 1) * self.stride + node * SLOT))
        if kind == "mapped":
            at = node * SLOT
            return number(self.mapping[at : at + 8] if self.chance.random() < 0.5 else os.pread(self.shared, 8, at))
        file = self.kept_open.pop(path, None) or os.open(path, os.O_RDONLY)
        offset = LARGE_OFFSET + self.chance.choice([0, 8192]) if kind == "large" else 0
        if self.chance.random() < 0.3:
            out, into = os.pipe()
            # The pipe holds the page itself, so it is read at once.
            value = number(os.read(out, os.sendfile(into, file, offset, 8)))
            os.close(out)
            os.close(into)
        else:
            value = number(os.pread(file, 8, offset))
        if kind != "replaced" and self.chance.random() < 0.7:
            self.kept_open[path] = file
        else:
            os.close(file)
        return value

    def scan(self, path: str) -> int:
        file = self.scanners.pop(path, None) or os.open(path, os.O_RDONLY)
        data = os.read(file, BLOCK)
        if len(data) == BLOCK:
            self.scanners[path] = file
        else:
            os.close(file)
        return number(data)

    def follow(self, path: str) -> int:
        """Does what `tail -f` does, and checks the new lines."""
        file, seen = self.followers.get(path) or (os.open(path, os.O_RDONLY), 0)
        if self.chance.random() < 0.3:
            size = os.fstat(file).st_size
        else:
            while data := os.pread(file, 300 * LINE, seen):
                lines = range(seen // LINE, (seen + len(data)) // LINE + 1)
                expected = b"".join(struct.pack("<Q", line // LINES + 1) * (LINE // 8) for line in lines)
                assert expected[seen % LINE :].startswith(data), f"{path}: a line after {seen} is lost, repeated or zero"
                seen += len(data)
            size = seen
        self.followers[path] = file, seen
        return size // (LINES * LINE)


class Races:
    def __init__(self, own: int, chance: random.Random) -> None:
        self.own, self.chance, self.tasks = own, chance, 0
        self.locked = os.open("locked", os.O_RDWR | os.O_CREAT)
        if own == 0:
            for name in ["todo", "taken", "listed"]:
                os.mkdir(name)
            for name in LISTED:
                open(f"listed/{name}", "w").close()
            create = ["touch"] if is_export() else ["ssi", "fs", "setstripe", "-c", "3", "-S", "64K"]
            subprocess.run([*create, "journal"], check=True)

    def claim(self) -> None:
        """Of the renames of one name, exactly one succeeds."""
        names = os.listdir("todo")
        if not names:
            self.tasks += 1
            open(f"todo/{self.tasks * 10 + self.own}", "w").close()
            return
        with contextlib.suppress(FileNotFoundError):
            os.rename(f"todo/{min(names)}", f"taken/{min(names)}")
            print("claim tasks", min(names), 0, 0)

    def replace(self) -> None:
        open(f"listed/new{self.own}", "w").close()
        os.rename(f"listed/new{self.own}", f"listed/{self.chance.choice(LISTED)}")

    def list(self) -> None:
        names = sorted(name for name in os.listdir("listed") if not name.startswith("new"))
        assert names == LISTED, f"listed {[int(name) for name in names]}"

    def journal(self) -> None:
        """Appends and truncations leave whole records."""
        file = os.open("journal", os.O_RDWR | os.O_APPEND)
        for _ in range(3):
            assert os.write(file, bytes([self.own + 1]) * RECORD) == RECORD
        data = os.pread(file, 100 * RECORD, 0)
        records = [data[at : at + RECORD] for at in range(0, len(data), RECORD)]
        # As on a local disk, a reader may see the beginning of an append that is under way.
        is_whole = len(data) % RECORD == 0 or len(data) % (64 << 10) == 0
        is_whole &= all(record[0] and record == record[:1] * len(record) for record in records)
        assert is_whole, f"a record is torn or zero: {[(byte, len(list(run))) for byte, run in itertools.groupby(data)]}"
        if len(records) > 20:
            os.ftruncate(file, 0)
        os.close(file)

    def churn(self) -> None:
        with open("passing", self.chance.choice("aw")) as file:
            file.write("x")
        for use in [os.stat, lambda name: open(name).close(), lambda name: os.chmod(name, 0o644), os.unlink]:
            with contextlib.suppress(FileNotFoundError):
                use("passing")

    def lock(self) -> None:
        """Prints when a lock was certainly held. Repeats let a node take locks in its cache."""
        name = self.chance.choice(["flock", "lockf"])
        mode = self.chance.choice([fcntl.LOCK_SH, fcntl.LOCK_SH, fcntl.LOCK_EX])
        for _ in range(self.chance.choice([1, 4])):
            with contextlib.suppress(BlockingIOError):
                getattr(fcntl, name)(self.locked, mode | self.chance.choice([0, fcntl.LOCK_NB]))
                begin = time.monotonic_ns()
                time.sleep(self.chance.choice([0, 0.001, 0.02]))
                print("hold", name, int(mode == fcntl.LOCK_EX), begin, time.monotonic_ns())
                getattr(fcntl, name)(self.locked, fcntl.LOCK_UN)

    def any(self) -> None:
        # Nodes are likelier to meet if they do the same at the same time.
        kinds = [[self.claim], [self.replace, self.list], [self.journal], [self.churn]]
        for _ in range(3):
            self.chance.choice(kinds[int(time.monotonic()) % len(kinds)])()


def run(directory: str, own: int, nodes: int, seed: int) -> None:
    os.chdir(directory)
    if is_export():
        KINDS.remove("mapped")
    chance = random.Random(seed * nodes + own)
    registers, written = Registers(nodes, own, chance), dict.fromkeys(KINDS, 0)
    registers.create()
    races = Races(own, chance)
    open(f"ready{own}", "w").close()
    while not all(os.path.exists(f"ready{node}") for node in range(nodes)):
        time.sleep(0.01)
    while not os.path.exists("stop"):
        # Runs of one operation let locks be granted and used; the pauses let contention end.
        kind, node, writes = chance.choice(KINDS), chance.randrange(nodes), chance.random() < 0.4
        for _ in range(chance.choice([1, 1, 3, 10])):
            begin = time.monotonic_ns()
            if writes:
                written[kind] += 1
                registers.write(kind, written[kind])
                print("write", f"{kind}{own}", written[kind], begin, time.monotonic_ns(), flush=True)
            else:
                print("read", f"{kind}{node}", registers.read(kind, node), begin, time.monotonic_ns())
        if chance.random() < 0.4:
            races.any()
        if chance.random() < 0.2:
            races.lock()
        time.sleep(chance.choice([0] * 30 + [0.01] * 9 + [0.4]))
        print(end="", flush=True)
    with open(f"log{own}", "rb") as log:
        expected = b"".join(struct.pack("<Q", value) * 100 for value in range(1, written["log"] + 1))
        assert log.read() == expected, "an append was lost or repeated"


def sync() -> None:
    begin = time.monotonic_ns()
    subprocess.run(["ssi", "fs", "sync"], check=True)
    print("sync all 0", begin, time.monotonic_ns())


def find(directory: str, nodes: int) -> None:
    os.chdir(directory)
    registers = Registers(nodes, 0, random.Random(0))
    # Without an fsync, a power cut can leave a new file with the time of its last write.
    KINDS.remove("dated")
    for kind in KINDS:
        for node in range(nodes):
            # The data of a file that was renamed without an fsync may be lost, as on a local disk.
            is_empty = kind == "replaced" and not Path(f"replaced{node}").read_bytes()
            if kind == "followed":
                # Lines that were not synced may read as zeros.
                value = os.stat(f"followed{node}").st_size // (LINES * LINE)
            else:
                value = 0 if is_empty else registers.read(kind, node)
            print("found", f"{kind}{node}", value, 0, 0)


def check() -> None:
    """A read returns at least what had been written when it began, and at most what was being written when it ended.

    After a power cut all nodes find the same: at least what had been written when the last sync began.
    """
    events: dict[str, dict[str, list[list[int]]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    for what, register, *numbers in map(str.split, sys.stdin):
        events[register][what].append(list(map(int, numbers)))
    claims = [task for task, _, _ in events["tasks"]["claim"]]
    assert len(claims) == len(set(claims)), f"a task was claimed twice: {sorted(claims)}"
    synced = max((begin for _, begin, _ in events["all"]["sync"]), default=0)
    for register, history in events.items():
        begins, ends = ([write[at] for write in history["write"]] for at in (1, 2))
        # The write that a power cut interrupts prints no line.
        begins += [max(ends, default=0)] if history["found"] else []
        for value, begin, end in history["read"]:
            least, most = bisect.bisect(ends, begin), bisect.bisect(begins, end)
            assert least <= value <= most, f"{register}: read {value} at {begin}, not {least} to {most}"
        # The end of the latest lock of any mode, and of the latest exclusive one.
        any_end = exclusive_end = 0
        for is_exclusive, begin, end in sorted(history["hold"], key=lambda hold: hold[1]):
            assert begin >= (any_end if is_exclusive else exclusive_end), f"{register}: conflicting locks at {begin}"
            any_end, exclusive_end = max(any_end, end), end if is_exclusive else exclusive_end
        found = {value for value, _, _ in history["found"]}
        assert len(found) <= 1, f"{register}: the nodes found {found}"
        least, most = bisect.bisect(ends, synced), len(begins)
        # Only msync(2) writes a mapping back.
        may_be_lost = register.startswith("mapped") or (register.startswith("replaced") and found == {0} and least < len(ends))
        assert all(least <= value <= most or may_be_lost for value in found), f"{register}: found {found}, not {least} to {most}"
    print(sum(len(history["read"]) for history in events.values()))


command, *arguments = sys.argv[1:]
{"run": run, "sync": sync, "find": find, "check": check}[command](*arguments[:1], *map(int, arguments[1:]))
