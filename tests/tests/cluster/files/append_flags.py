"""PATH: writes with RWF_NOAPPEND to a file that node 2 also changes. Prints what went wrong, or `right`."""
import ctypes, errno, fcntl, itertools, mmap, os, struct, subprocess, sys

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


def ring_faults():
    """A ring's append is linked to a timeout, which ends during a write with the flag. The thread then issues it."""
    SETUP, ENTER, TIMEOUT, WRITE, HARDLINK = 425, 426, 11, 23, 8
    libc, parameters, word = ctypes.CDLL(None), ctypes.create_string_buffer(120), ctypes.c_long
    ring = libc.syscall(SETUP, 2, parameters)
    if ring < 0:
        sys.exit(print("skipped: its second part needs io_uring"))
    tail, array, ended = struct.unpack_from("44xI16xI12xI", parameters)
    queues, requests = mmap.mmap(ring, 4096), mmap.mmap(ring, 128, offset=0x10000000)
    record, pause = ctypes.create_string_buffer(b"ring"), (ctypes.c_int64 * 2)(0, 200_000)
    elsewhere(': > "$0"')
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_DIRECT)
    plain = os.open(path + ".plain", os.O_WRONLY | os.O_CREAT | os.O_SYNC)
    struct.pack_into("BB2xiQQI", requests, 0, TIMEOUT, HARDLINK, 0, 0, ctypes.addressof(pause), 1)
    struct.pack_into("BB2xiQQI", requests, 64, WRITE, 0, file, 0, ctypes.addressof(record), 4)
    struct.pack_into("II", queues, array, 0, 1)
    for done in range(0, 10, 2):
        elsewhere('printf other >> "$0"')
        struct.pack_into("I", queues, ended, done)
        struct.pack_into("I", queues, tail, done + 2)
        assert libc.syscall(ENTER, ring, 2, 0, 0, None, word(0)) == 2
        os.pwritev(plain, [bytes(1 << 20)], 0, RWF_NOAPPEND)
        assert libc.syscall(ENTER, ring, 0, 2, 1, None, word(0)) == 0
    try:
        yield ("direct", os.pwritev(file, [b"XY"], 0, RWF_NOAPPEND))
    except OSError as error:
        assert error.errno == errno.EOPNOTSUPP
    if (found := elsewhere('cat "$0"')) != b"otherring" * 5:
        yield ("ring", found)


try:
    os.pwritev(os.memfd_create("probe"), [b"x"], 0, RWF_NOAPPEND)
except OSError as error:
    assert error.errno == errno.EOPNOTSUPP
    sys.exit(print("skipped: it needs Linux 6.9"))
print(list(faults()) or list(ring_faults()) or "right")
