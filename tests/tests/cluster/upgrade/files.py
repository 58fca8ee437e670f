"""Writes and verifies the files of the upgrade's test. The arguments are a function and its own."""
import fcntl
import hashlib
import os
import sys
import time
from pathlib import Path

# The number of blocks in each file. The largest has several stripes.
STORED = {"empty": 0, "large": 900, **{f"small{n}": n for n in range(1, 20)}}
HOLE = 3 << 20


def block(name, index):
    return hashlib.shake_128(f"{name} {index}".encode()).digest(10007)


def blocks(name, count):
    return b"".join(block(name, index) for index in range(int(count)))


def expect(path, wanted):
    found = Path(path).read_bytes()
    same = found == wanted
    assert same, f"{path}: {len(found)} of {len(wanted)} bytes, {len(os.path.commonprefix([found, wanted]))} right"


def store():
    for name, count in STORED.items():
        Path(name).write_bytes(blocks(name, count))
    with open("sparse", "wb") as file:
        file.seek(HOLE)
        file.write(b"end")
    os.link("large", "second")
    os.symlink("large", "link")
    os.setxattr("large", "user.note", b"kept")
    os.chown("large", 1001, 1002)
    os.chmod("large", 0o640)
    os.utime("large", (1, 2))


def verify_stored(directory):
    os.chdir(directory)
    for name, count in STORED.items():
        expect(name, blocks(name, count))
    expect("sparse", bytes(HOLE) + b"end")
    about = os.stat("second")
    assert (about.st_nlink, about.st_uid, about.st_gid, about.st_mode, about.st_mtime) == (2, 1001, 1002, 0o100640, 2)
    assert (os.readlink("link"), os.getxattr("large", "user.note")) == ("large", b"kept")


def rank():
    """Keeps one file open, mostly with unsynced data in it, and makes others. A second run fails."""
    name, count = os.uname().nodename, 0
    os.mkdir(f"{name}.steps")
    with open(name, "xb", buffering=0) as file:
        while not os.path.exists("stop"):
            file.write(block(name, count))
            if count % 4 == 0:
                Path(f"{name}.new").write_bytes(block("step", count))
                os.rename(f"{name}.new", f"{name}.steps/{count}")
            if count % 16 == 0:
                os.fsync(file.fileno())
            count += 1
            time.sleep(0.1)
    print(name, count)


def verify_ranks():
    counts = dict(line.split() for line in open("running.out"))
    assert sorted(counts) == ["node1", "node2", "node3"], counts
    for name, count in counts.items():
        expect(name, blocks(name, count))
        steps = range(0, int(count), 4)
        assert sorted(map(int, os.listdir(f"{name}.steps"))) == list(steps)
        for step in steps:
            expect(f"{name}.steps/{step}", block("step", step))
    print("verified")


def rival():
    """Waits for the client's lock, and says how much the client had written by then."""
    with open("lab/f", "r+") as file:
        print("waiting", flush=True)
        fcntl.lockf(file, fcntl.LOCK_EX, 1)
        print(os.path.getsize("lab/f") // len(block("", 0)))


def verify_share(count):
    expect("lab/f", blocks("share", count))


if sys.argv[1:]:
    globals()[sys.argv[1]](*sys.argv[2:])
