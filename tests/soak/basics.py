"""What all modules of the soak share: identifiers, the failure, and waiting."""

import time
from collections.abc import Callable
from typing import NewType

NodeId = NewType("NodeId", int)
Uid = NewType("Uid", int)

NODES = [NodeId(1), NodeId(2), NodeId(3)]
DISKS_PER_NODE = 2
ROOT = Uid(0)
# Each user has a primary group of the same number, and is also in the shared group.
USERS = [Uid(4001), Uid(4002), Uid(4003)]
SHARED_GROUP = 5000
KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
PAGE = 4 * KIB
FILE_BYTES_MAX = 4 * MIB

# The directories in which the users work, with their owners. An area comes before those in it.
AREAS = {"ann": USERS[0], "ann/inner": USERS[0], "bob": USERS[1], "lab": USERS[2], "open": ROOT}
# The quotas of these areas come and go. The others always have one.
CHANGING_AREAS = ["ann/inner", "open"]


class Violation(Exception):
    """The product has done something that its manual does not allow."""


def require(condition: object, complaint: str) -> None:
    if not condition:
        raise Violation(complaint)


def eventually(seconds: float, check: Callable[[], object]) -> None:
    """Repeats a check until it passes. It fails if a check that began after so many seconds does."""
    start = time.monotonic()
    while True:
        waited = time.monotonic() - start
        try:
            check()
            return
        except Violation as violation:
            if waited > seconds:
                raise Violation(f"still after {waited:.0f} s: {violation}") from None
        # Checks start processes, and without a pause as long as themselves they would starve an emulated machine.
        took = time.monotonic() - start - waited
        time.sleep(max(min(0.1 + waited / 4, 2), min(took, 10)))


def is_within(path: str, directory: str) -> bool:
    """Paths are relative to the root of the filesystem, which is the empty path."""
    return directory in ("", path) or path.startswith(f"{directory}/")


def area_of(path: str) -> str:
    return max((area for area in AREAS if is_within(path, area)), key=len)
