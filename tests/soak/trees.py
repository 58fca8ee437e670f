"""Complete descriptions of directory trees, and their comparison."""

import collections
import os
import stat
from dataclasses import dataclass

from basics import PAGE, Violation, require


@dataclass
class Entry:
    mode: int
    uid: int
    gid: int
    # The contents of a file, or the target of a symbolic link.
    data: bytes
    xattrs: dict[str, bytes]
    size: int
    inode: int
    links: int
    allocated: int
    mtime: int

    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)


# By the path below the top, whose own path is empty.
Tree = dict[str, Entry]


def scan(top: str, drops_cache: bool = False) -> Tree:
    tree, paths = {}, [""]
    while paths:
        path = paths.pop()
        whole = os.path.join(top, path)
        found, data = os.lstat(whole), b""
        if stat.S_ISDIR(found.st_mode):
            paths += [os.path.join(path, name) for name in os.listdir(whole)]
        elif stat.S_ISLNK(found.st_mode):
            data = os.readlink(whole).encode()
        else:
            with open(whole, "rb") as file:
                if drops_cache:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                data = file.read()
        xattrs = {name: os.getxattr(whole, name) for name in os.listxattr(whole, follow_symlinks=False)}
        size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
        tree[path] = Entry(
            found.st_mode,
            found.st_uid,
            found.st_gid,
            data,
            xattrs,
            size,
            found.st_ino,
            found.st_nlink,
            found.st_blocks * 512,
            found.st_mtime_ns,
        )
    return tree


def compare(what: str, found: Tree, expected: Tree) -> None:
    extra, missing = sorted(found.keys() - expected.keys()), sorted(expected.keys() - found.keys())
    require(not extra and not missing, f"{what} has the extra names {extra}, and lacks {missing}")
    found_names, expected_names = _names(found), _names(expected)
    for path, entry in sorted(found.items()):
        other = expected[path]
        for name in ("mode", "uid", "gid", "xattrs", "size"):
            value, right = getattr(entry, name), getattr(other, name)
            require(value == right, f"{what}: the {name} of {path} is {value}, not {right}")
        compare_bytes(f"{what}: {path}", entry.data, other.data)
        names, right_names = found_names[entry.inode], expected_names[other.inode]
        require(names == right_names, f"{what}: {path} has the names {names}, not {right_names}")
        is_counted = stat.S_ISDIR(entry.mode) or entry.links == len(names)
        require(is_counted, f"{what}: {path} has {len(names)} names, but a link count of {entry.links}")


def compare_bytes(what: str, found: bytes, expected: bytes) -> None:
    require(len(found) == len(expected), f"{what} has {len(found)} bytes, not {len(expected)}")
    if found != expected:
        wrong = [at for at in range(len(found)) if found[at] != expected[at]]
        sample = slice(wrong[0], wrong[0] + 8)
        raise Violation(
            f"{what} has {len(wrong)} wrong bytes from {wrong[0]} to {wrong[-1]}, "
            f"beginning with {found[sample].hex()} instead of {expected[sample].hex()}"
        )


def pages(data: bytes) -> list[bytes]:
    """Each page without the zeros at its end, which need no space."""
    return [data[at : at + PAGE].rstrip(b"\0") for at in range(0, len(data), PAGE)]


def _names(tree: Tree) -> dict[int, list[str]]:
    names = collections.defaultdict(list)
    for path, entry in sorted(tree.items()):
        names[entry.inode].append(path)
    return names
