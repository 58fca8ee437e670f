"""PATH: writes with RWF_NOAPPEND to a file that node 2 also changes. Prints what went wrong, or `right`."""
import errno, fcntl, itertools, os, subprocess, sys

path, RWF_NOAPPEND = sys.argv[1], 0x20


def elsewhere(script):
    return subprocess.check_output(["onnode", "2", "sh", "-c", script, path])


def faults():
    # A descriptor that gets O_APPEND late can write through the page cache.
    modes = [os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_APPEND, os.O_RDWR]
    # Offset 5 is the end of the file as the writer's kernel knows it, and -1 stands for the descriptor's position.
    for mode, other, offset in itertools.product(modes, ["", "other"], [0, 5, 20, -1]):
        with open(path, "wb") as file:
            file.write(b"old")
        file = os.open(path, mode)
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        os.write(file, b"12")
        os.lseek(file, 1, os.SEEK_SET)
        if other:
            elsewhere(f'printf {other} >> "$0"')
        data, at = b"XY" * (1 << 20 if offset == 20 else 1), abs(offset)
        assert os.pwritev(file, [data], offset, RWF_NOAPPEND) == len(data)
        os.write(file, b"end")
        os.close(file)
        before = b"old12" + other.encode()
        if (found := elsewhere('cat "$0"')) != before[:at].ljust(at, b"\0") + data + before[at + len(data):] + b"end":
            yield (mode, other, offset, found[:30])


try:
    os.pwritev(os.memfd_create("probe"), [b"x"], 0, RWF_NOAPPEND)
except OSError as error:
    assert error.errno == errno.EOPNOTSUPP
    sys.exit(print("skipped: it needs Linux 6.9"))
print(list(faults()) or "right")
