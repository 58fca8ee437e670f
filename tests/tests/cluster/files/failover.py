"""Workloads that check their own results, until the file `stop` appears. Each prints a line for every round."""
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable

BLOCK = 300_000


def repeat(step: Callable[[int], None], stops: Callable[[], bool] = lambda: os.path.exists("stop")) -> int:
    rounds = 0
    while not stops():
        rounds += 1
        step(rounds)
        print(rounds, flush=True)
    return rounds


def database() -> None:
    connection = sqlite3.connect("database")
    connection.execute("create table rows (number, filler)")

    def insert(number: int) -> None:
        with connection:
            connection.execute("insert into rows values (?, randomblob(20000))", (number,))

    rounds = repeat(insert)
    assert connection.execute("pragma integrity_check").fetchone() == ("ok",)
    assert connection.execute("select count(*), sum(number) from rows").fetchone() == (rounds, sum(range(rounds + 1)))


def build() -> None:
    def make(number: int) -> None:
        with open("main.c", "w") as source:
            source.write(f"char filler[99999] = {{1}}; int main() {{ return {number % 100}; }}")
        subprocess.run(["cc", "-save-temps", "-o", "main", "main.c"], check=True)
        assert subprocess.run(["./main"]).returncode == number % 100

    repeat(make)


def mpi_io() -> None:
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    file = MPI.File.Open(world, "shared", MPI.MODE_RDWR | MPI.MODE_CREATE)

    def exchange(number: int) -> None:
        offset = lambda rank: (number % 6 * world.size + rank) * BLOCK
        file.Write_at_all(offset(world.rank), bytes([(number + world.rank) % 256]) * BLOCK)
        file.Sync()
        world.Barrier()
        other, block = (world.rank + 1) % world.size, bytearray(BLOCK)
        file.Read_at(offset(other), block)
        assert block == bytes([(number + other) % 256]) * BLOCK

    repeat(exchange, lambda: world.bcast(os.path.exists("stop")))
    file.Close()


os.chdir(sys.argv[2])
{"database": database, "build": build, "mpi_io": mpi_io}[sys.argv[1]]()
