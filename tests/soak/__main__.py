"""The soak: users on three real mounts, with all features of the filesystem on, among faults, checked against a model.

`cargo xtask soak` runs it, and docs/design/testing.md describes it.
"""

import argparse
import collections
import os
import random
import shutil
import sys
import time
import traceback
from pathlib import Path

import plan
import sandbox
from audit import Auditor
from basics import Violation
from changes import Administrator
from cluster import Cluster
from disks import MKFS
from faults import FaultRun
from model import Model
from races import Races
from stream import Stream

HISTORY_LINES_SHOWN = 400


class Soak:
    def __init__(self, options: argparse.Namespace, cluster: Cluster) -> None:
        self.options, self.cluster, self.start = options, cluster, time.monotonic()
        self.history: collections.deque[str] = collections.deque(maxlen=HISTORY_LINES_SHOWN)
        self.racing_reads = 0

    def note(self, line: str) -> None:
        self.history.append(f"{time.monotonic() - self.start:8.3f} {line}")
        if self.options.verbose:
            print(self.history[-1])

    def run(self) -> None:
        print("soak: the disks are ready; starting the nodes")
        self.cluster.create()
        model = Model(self.cluster, self.note)
        administrator, auditor = Administrator(model), Auditor(model)
        begin = time.monotonic()
        print(f"soak: the nodes are up after {begin - self.start:.0f} s")
        for planned in plan.rounds(self.options.seed, self.options.without):
            node = planned.fault.node
            if planned.number % plan.ROUNDS_PER_EPOCH == 0:
                administrator.create_areas(node)
                model.trash.switch(node, True)
            self._play(planned, model, administrator)
            auditor.audit(planned.number)
            model.quotas.lift(node)
            seconds = time.monotonic() - begin
            totals = f"{model.operations} operations, {model.refusals} refused, {self.racing_reads} racing reads"
            print(f"soak: {seconds:.0f} s, round {planned.number + 1} ({planned.fault.kind}): {totals}")
            is_over = seconds >= self.options.seconds
            if is_over or (planned.number + 1) % plan.ROUNDS_PER_EPOCH == 0:
                administrator.remove_areas(node)
                model.trash.switch(node, False)
                auditor.verify_emptiness()
            if is_over:
                return print(f"soak ok: seed {self.options.seed}, {planned.number + 1} rounds, {totals}")

    def _play(self, planned: plan.Round, model: Model, administrator: Administrator) -> None:
        self.note(f"round {planned.number + 1}")
        for step in planned.steps:
            if isinstance(step, plan.Change):
                administrator.apply(step)
            else:
                model.apply(step)
        races = Races(model, self.options.seed + planned.number) if planned.has_races else None
        FaultRun(model, planned, races, Stream(model, planned, self.options.seed + planned.number)).run()
        self.racing_reads += races.verify() if races else 0


def soak(options: argparse.Namespace, directory: Path) -> int:
    # The users need the programs in a place that they can reach.
    programs = directory / "bin"
    programs.mkdir()
    shutil.copy(options.ssi, programs / "ssi")
    if (quick := options.ssi.with_name("ssi-quick")).exists():
        shutil.copy(quick, programs)
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ.pop("SSI_DIR", None)
    if options.smallest_lock_table:
        os.environ["SSI_TEST_LOCK_TABLE"] = "0"
    os.chdir("/")
    os.umask(0o022)
    print(f"soak: seed {options.seed}, {options.seconds} s on {options.store} under Linux {os.uname().release}")
    run = Soak(options, Cluster(directory, options.store, options.failure_timeout))
    try:
        run.run()
        return 0
    except Exception as error:
        print(run.cluster.log_tails(), "--- the end of the history", *run.history, sep="\n")
        print(error if isinstance(error, Violation) else traceback.format_exc())
        print(f"soak FAILED: the same options with --seed {options.seed} choose the same operations and faults")
        return 1


def kinds(text: str) -> set[str]:
    named = set(filter(None, text.split(",")))
    if unknown := named - set(plan.KINDS):
        raise argparse.ArgumentTypeError(f"there is no kind {min(unknown)}; choose among {', '.join(plan.KINDS)}")
    return named


def main() -> int:
    parser = argparse.ArgumentParser("soak", description=__doc__)
    parser.add_argument("ssi", type=lambda path: Path(path).resolve(), help="the program to test")
    parser.add_argument("--store", choices=list(MKFS), default="ext4", help="the filesystem of the nodes' disks")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the default is a new one")
    parser.add_argument("--seconds", type=int, default=60, help="begin no further round after this time")
    parser.add_argument(
        "--without", type=kinds, default=set(), help="kinds of operations, changes or faults to leave out"
    )
    parser.add_argument("--failure-timeout", type=int, default=6, help="in seconds; all time limits grow with it")
    parser.add_argument("--smallest-lock-table", action="store_true", help="give the leader room for only 16 locks")
    parser.add_argument("--verbose", action="store_true", help="print each step")
    options = parser.parse_args()
    if not options.ssi.is_file():
        parser.error(f"there is no program {options.ssi}")
    if os.geteuid() != 0 or not os.path.exists("/dev/loop-control"):
        parser.error("it needs root and loop devices; `cargo xtask soak --kernel 6.1` needs neither")
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    return sandbox.run(lambda directory: soak(options, directory))


sys.exit(main())
