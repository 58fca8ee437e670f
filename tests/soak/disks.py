"""Disks that can fill, hang, rot and lose power. Each is a sparse image on a loop device."""

import errno
import fcntl
import os
import struct
import subprocess
from pathlib import Path

from basics import GIB, eventually, require

# A store with less than 1 GiB free buffers no writes, so a disk must be larger than that until it is filled.
DISK_BYTES = 3 * GIB
FIFREEZE, FITHAW, FS_IOC_SHUTDOWN = 0xC0045877, 0xC0045878, 0x8004587D
SHUTDOWN_WITHOUT_FLUSH = 2
MKFS = {"ext4": "mkfs.ext4 -q -m 0 -N 65536 -E lazy_journal_init", "xfs": "mkfs.xfs -q"}


def mount_points(directory: Path) -> list[Path]:
    return list(directory.glob("disks/*"))


def thaw(point: Path) -> None:
    _control(point, FITHAW)


def _control(point: Path, request: int, argument: int = 0) -> None:
    """Sends an ioctl to the filesystem that is mounted there, and never to the one beneath it."""
    descriptor = os.open(point, os.O_RDONLY)
    try:
        if os.fstat(descriptor).st_dev == point.parent.stat().st_dev:
            raise OSError(f"{point} is not mounted")
        fcntl.ioctl(descriptor, request, struct.pack("I", argument))
    finally:
        os.close(descriptor)


class Disk:
    def __init__(self, directory: Path, name: str, filesystem: str) -> None:
        self.image, self.point = directory / f"{name}.img", directory / "disks" / name
        self.point.mkdir(parents=True)
        with self.image.open("wb") as image:
            image.truncate(DISK_BYTES)
        subprocess.run([*MKFS[filesystem].split(), self.image], check=True)
        self._mount()

    def _mount(self) -> None:
        subprocess.run(["mount", "-o", "loop,discard", self.image, self.point], check=True)

    def free_bytes(self) -> int:
        space = os.statvfs(self.point)
        return space.f_bavail * space.f_frsize

    def fill(self, left: int) -> None:
        """Allocates all but so many bytes. Nothing is written, so the image does not grow."""
        with (self.point / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, self.free_bytes() - left)

    def make_room(self) -> None:
        os.truncate(self.point / "filler", 0)

    def objects(self) -> list[Path]:
        return [path.relative_to(self.point) for path in self.point.glob("ost/objects/*/*")]

    def rot(self, name: Path, degree: float) -> bool:
        """Changes the first byte of data after this share of an object. False if the disk has no such byte."""
        try:
            with (self.point / name).open("r+b", buffering=0) as file:
                descriptor, before = file.fileno(), os.fstat(file.fileno())
                offset = os.lseek(descriptor, int(before.st_size * degree), os.SEEK_DATA)
                os.pwrite(descriptor, bytes(byte ^ 1 for byte in os.pread(descriptor, 1, offset)), offset)
                os.utime(descriptor, ns=(before.st_atime_ns, before.st_mtime_ns))
                return True
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENXIO):
                raise
            return False

    def freeze(self) -> None:
        _control(self.point, FIFREEZE)

    def cut_power(self) -> None:
        """Stops the filesystem without writing its data or its journal."""
        _control(self.point, FS_IOC_SHUTDOWN, SHUTDOWN_WITHOUT_FLUSH)

    def remount(self, patience: float) -> None:
        def release() -> None:
            subprocess.run(["umount", self.point], capture_output=True)
            # While the loop device lasts, a new mount would get the stopped filesystem again.
            devices = subprocess.run(["losetup", "-j", self.image], capture_output=True, check=True).stdout
            require(not devices, f"{self.point} is in use, although its node is dead")

        eventually(patience, release)
        self._mount()
