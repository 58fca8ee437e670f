"""Two nodes take turns to change one mapped file, and each result is compared with a model.

Usage: mapped_turns.py FIRST_SEED COUNT. Prints the seed and the last steps of each run that fails. No step asks for the
size unless that is its purpose, so a kernel's size is often behind. Threads may change attributes meanwhile.
"""

import os
import random
import subprocess
import sys

AGENT = """
import ctypes, mmap, os, sys, threading, time
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
path = sys.argv[1]
file, appender, direct = (os.open(path, flags) for flags in (os.O_RDWR, os.O_WRONLY | os.O_APPEND, os.O_WRONLY))
address = libc.mmap(None, ctypes.c_size_t(1 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
write_back = lambda: libc.sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)
def repeat(call):
    while True:
        eval(call)
        time.sleep(0.001)
for call in sys.argv[2:]:
    threading.Thread(target=repeat, args=[call], daemon=True).start()
for line in sys.stdin:
    print(repr(eval(line)), flush=True)
os._exit(0)
"""
ASIDES = ["os.fstat(file)", "os.fchmod(file, 0o600)", "os.utime(file)", "write_back()"]


class Node:
    def __init__(self, number, path, asides, size, steps):
        command = ["onnode", str(number), "python3", "-Sc", AGENT, path, *asides]
        self.agent = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        # The mapping may be used up to `known`.
        self.number, self.known, self.steps = number, size, steps
        self.ask("0")

    def ask(self, line):
        self.steps.append(f"{self.number}: {line}")
        self.agent.stdin.write(line + "\n")
        answer = self.agent.stdout.readline()
        assert answer, "the step has failed"
        return eval(answer)


def put(model, offset, data):
    model.extend(bytes(max(0, offset + len(data) - len(model))))
    model[offset : offset + len(data)] = data


def step(dice, model, node, other):
    kind, size, count = dice.randrange(13), len(model), dice.choice([1, 50, 100, 700])
    byte = dice.randrange(1, 256)
    if kind < 4:
        offset = dice.choice([0, node.known - 1, max(0, node.known - dice.randrange(1, 300))])
        model[offset] = dice.choice([0, byte])
        node.ask(f"ctypes.memset(address + {offset}, {model[offset]}, 1)")
    elif kind == 4:
        assert node.ask(f"os.write(appender, bytes([{byte}]) * {count})") == count
        put(model, size, bytes([byte]) * count)
    elif kind == 5:
        offset, target = max(0, size + dice.choice([0, 0, 30, -30, 5000])), dice.choice(["file", "direct"])
        assert node.ask(f"os.pwrite({target}, bytes([{byte}]) * {count}, {offset})") == count
        put(model, offset, bytes([byte]) * count)
        node.known = max(node.known, offset + count)
    elif kind == 6:
        size = max(1, size + dice.choice([0, count, count, 5000, -count]))
        node.ask(f"os.ftruncate(file, {size})")
        put(model, size, b"")
        del model[size:]
        node.known, other.known = size, min(other.known, size)
    elif kind == 7:
        size = max(2, size + dice.choice([count, 5000, -20]))
        node.ask(f"os.posix_fallocate(file, {size - 1}, 1)")
        put(model, size, b"")
        node.known = max(node.known, size)
    elif kind == 8:
        node.ask(dice.choice(["write_back()", "os.fsync(file)", "os.fchmod(file, 0o640)", "os.utime(file)"]))
    elif kind == 9:
        node.known = node.ask("os.fstat(file).st_size")
        assert node.known == size, "the size is wrong"
    elif kind < 12:
        offset = max(0, node.known - 900)
        seen = node.ask(f"ctypes.string_at(address + {offset}, {node.known - offset})")
        assert seen == model[offset : node.known], "the mapping is wrong"
    else:
        offset = max(0, size - 6000)
        assert node.ask(f"os.pread(file, 9000, {offset})") == model[offset:], "the read is wrong"


def run(seed):
    dice, path, steps = random.Random(seed), f"/ssi/turns{seed}", []
    model = bytearray(b"a" * dice.choice([100, 4200]))
    with open(path, "wb") as new:
        new.write(model)
    nodes = [Node(n, path, [call for call in ASIDES if dice.random() < 0.25], len(model), steps) for n in (1, 2)]
    try:
        for _ in range(150):
            step(dice, model, *dice.sample(nodes, 2))
        for node in nodes:
            node.ask("os.fsync(file)")
        assert subprocess.check_output(["onnode", "3", "cat", path]) == model, "the file is wrong"
    except AssertionError as error:
        print(f"seed {seed}: {error}", *steps[-20:], sep="\n  ")
    for node in nodes:
        node.agent.communicate()


for seed in range(int(sys.argv[1]), int(sys.argv[1]) + int(sys.argv[2])):
    run(seed)
