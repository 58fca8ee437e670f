"""The reference: a local ext4 that gets every change that /ssi has accepted, and a record of what each has touched."""

import collections
import fcntl
import os
import shutil
import struct
from dataclasses import dataclass, field
from pathlib import Path
from typing import NewType

import trees
from basics import KIB, PAGE, require
from disks import Disk

# ext4 uses an inode's number again, but with another generation.
FileId = NewType("FileId", tuple[int, int])
FS_IOC_GETVERSION = 0x80087601
# Snapshots keep old data in chunks of this size. The soak's stripes are multiples of it.
CHUNK = 256 * KIB


@dataclass
class Usage:
    """How a file has been used."""

    # How often an operation may have changed each chunk, by its number.
    versions: collections.Counter[int] = field(default_factory=collections.Counter)
    largest_size: int = 0
    # Its holes may have been allocated on /ssi, or those of the reference may be gone.
    has_unknown_holes: bool = False


class Reference:
    def __init__(self, directory: Path) -> None:
        self.disk = Disk(directory, "reference", "ext4")
        self.root = self.disk.point / "root"
        self.root.mkdir()
        self.root.chmod(0o1777)
        self.files: dict[FileId, Usage] = collections.defaultdict(Usage)

    def scan(self, path: str = "") -> trees.Tree:
        return trees.scan(str(self.root / path))

    def touch(self, file: Path, start: int, end: int) -> None:
        usage = self.files[identity(file)]
        usage.versions.update(range(start // CHUNK, end // CHUNK + 1))
        usage.largest_size = max(usage.largest_size, end)

    def adopt(self, file: Path, old: bytes, found: bytes) -> None:
        """Settles a change that may have happened in part. The file has all of it, and /ssi has `found`."""
        new = file.read_bytes()
        require(len(old) <= len(found) <= len(new), f"the size is {len(found)}, not {len(old)} to {len(new)}")
        old = old.ljust(len(new), b"\0")
        for start in range(0, len(found), PAGE):
            page = slice(start, min(start + PAGE, len(found)))
            if found[page] not in (old[page], new[page]):
                wrong = [at for at in range(page.start, page.stop) if found[at] not in (old[at], new[at])]
                require(not wrong, f"the bytes at {wrong[:8]} are neither the old ones nor the new ones")
        with file.open("r+b") as opened:
            opened.write(found)
            opened.truncate()
        self.files[identity(file)].has_unknown_holes = True

    def renew(self, path: str) -> None:
        """Gives a file a new inode, as restriping does."""
        file, copy = self.root / path, self.disk.point / "copy"
        old = file.stat()
        shutil.copy2(file, copy)
        os.chown(copy, old.st_uid, old.st_gid)
        copy.rename(file)
        self.files[identity(file)] = Usage(largest_size=old.st_size, has_unknown_holes=True)


def identity(file: Path) -> FileId:
    with file.open("rb") as opened:
        (generation,) = struct.unpack("I4x", fcntl.ioctl(opened, FS_IOC_GETVERSION, bytes(8)))
        return FileId((os.fstat(opened.fileno()).st_ino, generation))
