"""The Python programs of the row `programs`, and the makers of its inputs: `programs.py FUNCTION [ARGUMENT...]`.

All data is seeded, so a function prints the same on every filesystem.
"""

import contextlib
import csv
import os
import random
import statistics
import sys
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20
SQL_ROWS = 300_000
rng = random.Random(1)


@contextlib.contextmanager
def timed() -> Iterator[None]:
    """Reports the time of a block in place of that of the whole process."""
    start = time.perf_counter()
    yield
    print("micros", (time.perf_counter() - start) * 1e6)


def table_lines() -> list[str]:
    """Lines of 64 bytes."""
    return [
        f"{row:08},{rng.randrange(1000):03},{rng.random():.15f},{rng.randbytes(16).hex()}\n" for row in range(20_000)
    ]


def make_table(path: str, mib: str) -> None:
    Path(path).write_text("".join(rng.choices(table_lines(), k=int(mib) * MIB // 64)))


def make_images(top: str) -> None:
    """1,000 files of about 110 KiB, in ten classes."""
    for number in range(1000):
        path = Path(top, f"class{number % 10}", f"{rng.randbytes(6).hex()}.jpg")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.randrange(90 << 10, 130 << 10)))


def make_tree(top: str) -> None:
    """2,000 files with a median size of 4 KiB in 260 directories, most of which are small, as in a source tree."""
    lines, directories = table_lines(), [Path(top)]
    while len(directories) < 260:
        directories.append(rng.choice(directories) / rng.randbytes(4).hex())
    for directory in directories:
        directory.mkdir()
    weights = [rng.lognormvariate(0, 1) for _ in directories]
    for directory in directories + rng.choices(directories, weights, k=2000 - len(directories)):
        text = "".join(rng.choices(lines, k=int(64 * rng.lognormvariate(0, 1.3))))
        (directory / f"{rng.randbytes(5).hex()}.txt").write_text(text)


def make_sql() -> None:
    """A table of 34 MiB, 100 commits and 500 lookups."""
    Path("load.sql").write_text(
        "create table samples(id integer primary key, value, note);\n"
        f"with recursive ids(id) as (select 1 union all select id + 1 from ids where id < {SQL_ROWS})\n"
        "insert into samples select id, id * 7919 % 1000, printf('%0104d', id) from ids;\n"
    )
    for path, count, statement in [
        ("commits.sql", 100, "update samples set value = value + 1"),
        ("lookups.sql", 500, "select * from samples"),
    ]:
        Path(path).write_text("".join(f"{statement} where id = {rng.randint(1, SQL_ROWS)};\n" for _ in range(count)))


def read_lines(path: str) -> None:
    with timed(), open(path) as lines:
        print(sum(len(line) for line in lines))


def parse_csv(path: str) -> None:
    with timed(), open(path, newline="") as lines:
        print(sum(float(row[2]) for row in csv.reader(lines)))


def write_log(path: str) -> None:
    with timed(), open(path, "a") as log:
        for step in range(20_000):
            print(f"step {step} loss {1 / (step + 1):.6f} rate 0.001", file=log, flush=True)


def save_array(path: str) -> None:
    """128 MiB, in rows of 4 KiB."""
    import numpy

    array = numpy.arange(32 * MIB, dtype=numpy.uint32).reshape(-1, 1024)
    with timed():
        numpy.save(path, array)


def load_array(path: str) -> None:
    import numpy

    with timed():
        array = numpy.load(path)
    print(zlib.crc32(array))


def sample_rows(path: str) -> None:
    import numpy

    with timed():
        array = numpy.load(path, mmap_mode="r")
        batches = [array[rng.sample(range(len(array)), 64)] for _ in range(32)]
    print(zlib.crc32(numpy.concatenate(batches)))


def save_checkpoints(path: str) -> None:
    """Replaces a checkpoint of 32 MiB three times."""
    import numpy

    layers = {f"layer{layer}": numpy.arange(MIB // 4, dtype=numpy.uint32) + layer for layer in range(32)}
    with timed():
        for epoch in range(3):
            numpy.savez("new.npz", epoch=[epoch], **layers)
            os.replace("new.npz", path)


def restore_checkpoint(path: str) -> None:
    import numpy

    with timed(), numpy.load(path) as archive:
        arrays = [archive[name] for name in archive]
    print([zlib.crc32(array) for array in arrays])


def load_images(top: str, epoch: str) -> None:
    """One epoch of a data loader: four workers read all files in a random order."""
    with timed(), ThreadPoolExecutor(4) as workers:
        paths = sorted(Path(directory, name) for directory, _, names in os.walk(top) for name in names)
        random.Random(epoch).shuffle(paths)
        print(len(paths), sum(workers.map(lambda path: zlib.crc32(path.read_bytes()), paths)))


def median_stat(directory: str) -> None:
    """Each file is looked up once, so that the kernel cannot answer from its cache."""
    times, sizes = [], 0
    for number in range(200):
        time.sleep(0.002)
        start = time.perf_counter()
        sizes += os.stat(f"{directory}/{number}").st_size
        times.append(time.perf_counter() - start)
    print(f"{sizes}\nmicros {statistics.median(times) * 1e6}")


def keep_writing() -> None:
    """64 threads overwrite a file of 8 MiB each, until the input ends."""
    block, started, stop = rng.randbytes(MIB), threading.Barrier(65, timeout=120), threading.Event()

    def write(number: int) -> None:
        with open(f"written{number}", "wb", buffering=0) as file:
            file.write(block)
            started.wait()
            while not stop.is_set():
                file.seek(file.tell() % (8 * MIB))
                file.write(block)

    with ThreadPoolExecutor(64) as threads:
        results = threads.map(write, range(64))
        started.wait()
        print("ready", flush=True)
        sys.stdin.read()
        stop.set()
        print(len(list(results)))


globals()[sys.argv[1]](*sys.argv[2:])
