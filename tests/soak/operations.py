"""The calls that users make on files. The same code makes them on /ssi and on the local reference."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import random
import shutil
import stat
import struct
from dataclasses import dataclass, field, fields

import trees
from basics import FILE_BYTES_MAX, ROOT, SHARED_GROUP, NodeId, Uid

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
libc.msync.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
MS_SYNC = 4


@dataclass(frozen=True)
class Operation:
    # The name of a method of `Executor`.
    kind: str
    node: NodeId
    user: Uid = ROOT
    path: str = ""
    other: str = ""
    # The node's open file that it works on.
    slot: int | None = None
    offset: int = 0
    length: int = 0
    # Flags, a mode, an owner, or the seed of the bytes that are written.
    number: int = 0
    is_synced: bool = False

    def __str__(self) -> str:
        given = (each.name for each in fields(self)[3:] if getattr(self, each.name) != each.default)
        details = " ".join(f"{name}={getattr(self, name)}" for name in given)
        return f"node {self.node}, user {self.user}: {self.kind} {details}"


@dataclass
class Outcome:
    # The name of an errno, or SIGBUS.
    error: str | None = None
    value: object = None
    # The bytes that a write or a store had accepted before its error.
    accepted: int = field(default=0, compare=False)


@dataclass
class OpenFile:
    descriptor: int
    mapping: int | None = None

    def unmap(self) -> None:
        if self.mapping is not None:
            _checked(libc.munmap(self.mapping, FILE_BYTES_MAX))
            self.mapping = None


class Sigbus(Exception):
    """A page of a mapping was refused."""


class Executor:
    """Works below the current directory. It has the open files of one node."""

    def __init__(self, library: str, is_reference: bool) -> None:
        self.is_reference, self.accepted = is_reference, 0
        self.files: dict[int | None, OpenFile] = {}
        self.copy_pages = ctypes.CDLL(library).copy_pages
        self.copy_pages.restype = ctypes.c_size_t
        self.copy_pages.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int]

    def execute(self, op: Operation) -> Outcome:
        self.accepted = 0
        os.setgroups([SHARED_GROUP])
        os.setegid(op.user)
        os.seteuid(op.user)
        try:
            return Outcome(value=getattr(self, op.kind)(op))
        except OSError as error:
            return Outcome(errno.errorcode[error.errno or 0], accepted=self.accepted)
        except Sigbus:
            return Outcome("SIGBUS", accepted=self.accepted)
        finally:
            os.seteuid(ROOT)

    def descriptor(self, op: Operation) -> int:
        return self.files[op.slot].descriptor

    def open(self, op: Operation) -> None:
        # On a local disk O_DIRECT needs aligned buffers, and neither flag changes a result.
        ignored = os.O_DIRECT | os.O_SYNC if self.is_reference else 0
        self.files[op.slot] = OpenFile(os.open(op.path, op.number & ~ignored, 0o666))

    def close(self, op: Operation) -> None:
        """The mapping goes last and without msync, as in a program that just exits."""
        file = self.files.pop(op.slot)
        try:
            os.close(file.descriptor)
        finally:
            file.unmap()

    def fsync(self, op: Operation) -> None:
        if not self.is_reference:
            os.fsync(self.descriptor(op))

    def read(self, op: Operation) -> bytes:
        return os.pread(self.descriptor(op), op.length, op.offset)

    def write(self, op: Operation) -> None:
        data = _data(op)
        while self.accepted < len(data):
            self.accepted += os.pwrite(self.descriptor(op), data[self.accepted :], op.offset + self.accepted)
        if op.is_synced:
            self.fsync(op)

    def truncate(self, op: Operation) -> None:
        os.ftruncate(self.descriptor(op), op.offset)

    def allocate(self, op: Operation) -> None:
        _checked(libc.fallocate(self.descriptor(op), 0, op.offset, op.length))

    def punch(self, op: Operation) -> None:
        _checked(libc.fallocate(self.descriptor(op), PUNCH_HOLE | KEEP_SIZE, op.offset, op.length))

    def zero(self, op: Operation) -> None:
        _checked(libc.fallocate(self.descriptor(op), ZERO_RANGE, op.offset, op.length))

    def load(self, op: Operation) -> bytes:
        buffer = ctypes.create_string_buffer(op.length)
        count = self._copy(op, buffer, is_store=False)
        return buffer.raw[:count]

    def store(self, op: Operation) -> None:
        try:
            self._copy(op, ctypes.create_string_buffer(_data(op)), is_store=True)
        finally:
            if op.is_synced and not self.is_reference:
                _checked(libc.msync(self.files[op.slot].mapping, FILE_BYTES_MAX, MS_SYNC))

    def _copy(self, op: Operation, buffer: "ctypes.Array[ctypes.c_char]", is_store: bool) -> int:
        """Moves the range into the file. The mapping stays until the file is closed, and so do its dirty pages."""
        file = self.files[op.slot]
        if file.mapping is None:
            protection = mmap.PROT_READ | mmap.PROT_WRITE
            address = libc.mmap(None, FILE_BYTES_MAX, protection, mmap.MAP_SHARED, file.descriptor, 0)
            _checked(-(address == ctypes.c_void_p(-1).value))
            file.mapping = address
        # Without this call a mapping may miss another node's growth, as docs/limits.md says.
        size = min(os.fstat(file.descriptor).st_size, FILE_BYTES_MAX)
        offset = op.offset % max(size, 1)
        length = min(op.length, size - offset)
        self.accepted = self.copy_pages(file.mapping, offset, buffer, length, is_store)
        if self.accepted < length:
            raise Sigbus
        return length

    def lock(self, op: Operation) -> None:
        """Takes or releases a lock without waiting. `other` is the family, and `number` an F_*LCK constant."""
        if op.other == "flock":
            modes = {fcntl.F_RDLCK: fcntl.LOCK_SH, fcntl.F_WRLCK: fcntl.LOCK_EX, fcntl.F_UNLCK: fcntl.LOCK_UN}
            # flock(2) leaves open whether a conversion that fails keeps the old lock.
            fcntl.flock(self.descriptor(op), fcntl.LOCK_UN)
            fcntl.flock(self.descriptor(op), modes[op.number] | fcntl.LOCK_NB)
        else:
            command = fcntl.F_OFD_SETLK if op.other == "ofd" else fcntl.F_SETLK
            request = struct.pack("hhqqi4x", op.number, os.SEEK_SET, op.offset, op.length, 0)
            fcntl.fcntl(self.descriptor(op), command, request)

    def stat(self, op: Operation) -> tuple[str, int, int, int]:
        found = os.lstat(op.path) if op.slot is None else os.fstat(self.descriptor(op))
        size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
        return stat.filemode(found.st_mode), found.st_uid, found.st_gid, size

    def listdir(self, op: Operation) -> list[str]:
        return sorted(os.listdir(op.path))

    def mkdir(self, op: Operation) -> None:
        os.mkdir(op.path)

    def rmdir(self, op: Operation) -> None:
        os.rmdir(op.path)

    def unlink(self, op: Operation) -> None:
        os.unlink(op.path)

    def rename(self, op: Operation) -> None:
        os.rename(op.path, op.other)

    def link(self, op: Operation) -> None:
        os.link(op.path, op.other)

    def symlink(self, op: Operation) -> None:
        os.symlink(op.other, op.path)

    def chmod(self, op: Operation) -> None:
        os.chmod(op.path, op.number)

    def chown(self, op: Operation) -> None:
        os.chown(op.path, op.number, -1)

    def chgrp(self, op: Operation) -> None:
        os.chown(op.path, -1, op.number)

    def setxattr(self, op: Operation) -> None:
        os.setxattr(op.path, f"user.{op.other}", _data(op))

    # The model makes the remaining calls for itself.

    def contents(self, op: Operation) -> bytes:
        return os.pread(self.descriptor(op), os.fstat(self.descriptor(op)).st_size + 1, 0)

    def forget_loss(self, op: Operation) -> None:
        """Each descriptor reports a lost write once. As on a local disk, its bytes stay in the page cache."""
        for file in self.files.values():
            file.unmap()
            with contextlib.suppress(OSError):
                os.fsync(file.descriptor)
        os.posix_fadvise(self.descriptor(op), 0, 0, os.POSIX_FADV_DONTNEED)

    def inode(self, op: Operation) -> int:
        return os.lstat(op.path).st_ino

    def scan(self, op: Operation) -> trees.Tree:
        return trees.scan(op.path or ".", drops_cache=bool(op.number))

    def remove_tree(self, op: Operation) -> None:
        shutil.rmtree(op.path)


def _data(op: Operation) -> bytes:
    """A shorter length gives a prefix of the same bytes."""
    return random.Random(op.number).randbytes(op.length + -op.length % 4)[: op.length]


def _checked(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
