"""Runs the soak in namespaces and a directory of its own, and removes all of it afterwards.

The process that the user has started only waits. Its child, the janitor, is in another session, so that it outlives
even a SIGKILL of the process group. Below the janitor are the init of a pid namespace and the soak itself.
"""

import contextlib
import ctypes
import glob
import os
import re
import select
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import disks

CLONE_NEWNS, CLONE_NEWPID, CLONE_NEWNET = 0x20000, 0x20000000, 0x40000000
MS_REC, MS_PRIVATE, MNT_DETACH = 0x4000, 0x40000, 2
INTERRUPTED = 130
libc = ctypes.CDLL(None, use_errno=True)


def run(work: Callable[[Path], int]) -> int:
    """Calls `work` with an empty directory. Returns its exit code once nothing is left of it."""
    stop_reader, stop_writer = os.pipe()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os.write(stop_writer, b"x"))

    def janitor() -> int:
        os.setsid()
        os.close(stop_writer)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        directory = Path(tempfile.mkdtemp(prefix="ssi-soak"))
        try:
            directory.chmod(0o755)
            return _supervise(work, directory, stop_reader)
        finally:
            _remove(directory)

    return _exit_code(os.waitpid(_fork(janitor), 0)[1])


def _supervise(work: Callable[[Path], int], directory: Path, stop_reader: int) -> int:
    _checked(libc.unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET), "create namespaces")
    _checked(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None), "make the mounts private")
    # The init cannot exit while a process waits for a frozen disk, so it sends the exit code through a pipe.
    code_reader, code_writer = os.pipe()

    def init() -> int:
        _checked(libc.mount(b"proc", b"/proc", b"proc", ctypes.c_ulong(0), None), "mount /proc")
        soak = _fork(lambda: work(directory))
        while (ended := os.wait())[0] != soak:
            pass
        os.write(code_writer, bytes([_exit_code(ended[1])]))
        return 0

    pid = _fork(init)
    os.close(code_writer)
    ready, _, _ = select.select([stop_reader, code_reader], [], [])
    code = (os.read(code_reader, 1) or b"\1")[0] if code_reader in ready else INTERRUPTED
    os.kill(pid, signal.SIGKILL)
    while True:
        has_ended = os.waitpid(pid, os.WNOHANG)[0] == pid
        for point in disks.mount_points(directory):
            with contextlib.suppress(OSError):
                disks.thaw(point)
        if has_ended:
            return code
        _abort_mounts(directory)
        time.sleep(0.05)


def fuse_connections(directory: Path) -> Path:
    """The directory that has the machine's FUSE connections, by their minor device numbers."""
    control = directory / "fusectl"
    if not control.exists():
        control.mkdir()
        libc.mount(b"none", bytes(control), b"fusectl", ctypes.c_ulong(0), None)
    return control


def _abort_mounts(directory: Path) -> None:
    """A killed daemon of a deadlocked mount cannot exit. Only newer kernels name the connection that it holds."""
    control = fuse_connections(directory)
    for info in map(Path, glob.glob("/proc/[0-9]*/fdinfo/*")):
        with contextlib.suppress(OSError):
            found = re.search(r"^fuse_connection:\s*(\d+)", info.read_text(), re.MULTILINE)
            if found and (info.parents[1] / "exe").readlink().is_relative_to(directory):
                (control / found[1] / "abort").write_text("1")


def _remove(directory: Path) -> None:
    libc.umount2(bytes(directory / "fusectl"), MNT_DETACH)
    # Each loop device goes with its mount.
    for point in disks.mount_points(directory):
        libc.umount2(bytes(point), MNT_DETACH)
    shutil.rmtree(directory)
    # A node names its cgroups after its state directory, and one that is killed cannot remove them.
    for top in glob.glob(f"/sys/fs/cgroup/**/ssi/*{directory.name}*", recursive=True):
        for group, _, _ in os.walk(top, topdown=False):
            os.rmdir(group)


def _fork(child: Callable[[], int]) -> int:
    if pid := os.fork():
        return pid
    code = 1
    try:
        code = child()
    except Exception:
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)


def _exit_code(status: int) -> int:
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def _checked(result: int, what: str) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), f"cannot {what}: {os.strerror(ctypes.get_errno())}")
