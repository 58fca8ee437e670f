"""Each scene sets something up and yields. After each move it is resumed, checks that, and yields again."""
import ctypes, fcntl, mmap, multiprocessing, os, select, signal, socket, struct, subprocess, sys, tempfile, time

libc = ctypes.CDLL(None)


def run(script):
    return subprocess.check_output(script, shell=True, stdin=subprocess.DEVNULL, text=True).strip()


def events():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    counter, semaphore = os.eventfd(0), os.eventfd(100, os.EFD_SEMAPHORE | os.EFD_NONBLOCK)
    signals = libc.signalfd(-1, struct.pack("Q120x", 1 << signal.SIGUSR1 - 1), 0)
    once, periodic, distant = (libc.timerfd_create(clock, 0) for clock in (1, 1, 0))
    libc.timerfd_settime(periodic, 0, struct.pack("4q", 0, 10**6, 0, 10**6), None)
    libc.timerfd_settime(distant, 1, struct.pack("4q", 0, 0, int(time.time()) + 1000, 0), None)
    pairs = [socket.socketpair(type=kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM, socket.SOCK_SEQPACKET)]
    half, closed = socket.socketpair()
    closed.send(b"last"), closed.close()
    epoll, setting = select.epoll(), ctypes.create_string_buffer(32)
    for fd in counter, signals, once, distant:
        epoll.register(fd, select.EPOLLIN)
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    while True:
        os.eventfd_write(counter, 1 << 40), signal.raise_signal(signal.SIGUSR1)
        libc.timerfd_settime(once, 0, struct.pack("4q", 0, 0, 0, 1), None)
        for one, other in pairs:
            one.send(b"ab"), one.send(b"c"), other.send(b"d")
        yield
        assert {fd for fd, _ in epoll.poll()} == {counter, signals, once}
        assert [os.eventfd_read(fd) for fd in (counter, semaphore, once)] == [1 << 40, 1, 1]
        assert os.read(signals, 128)[0] == signal.SIGUSR1 and not epoll.poll(0) and not os.get_blocking(semaphore)
        assert os.eventfd_read(periodic) > 1 and os.eventfd_read(periodic)
        libc.timerfd_gettime(distant, setting)
        assert 800 < struct.unpack("4q", setting)[2] < 1000
        assert [one.recv(9) + other.recv(9) for one, other in pairs] == [b"dabc", b"dab", b"dab"]
        assert [other.recv(9) for _, other in pairs[1:]] == [b"c", b"c"] and half.recv(9, socket.MSG_PEEK) == b"last"
        assert len(os.sched_getaffinity(0)) == 1


def memory():
    anonymous, memfd, named = mmap.mmap(-1, 1 << 20), os.memfd_create("m"), open("/dev/shm/mapped", "w+b", 0)
    os.pwrite(memfd, b"unmapped", 8192), named.truncate(4096)
    writer, reader = mmap.mmap(memfd, 4096), mmap.mmap(memfd, 4096, prot=mmap.PROT_READ)
    mapped = mmap.mmap(named.fileno(), 0)
    for turn in range(1, 99):
        anonymous[-1] = writer[0] = mapped[0] = turn
        semaphore = multiprocessing.Semaphore(turn)
        yield
        assert anonymous[-1] == reader[0] == mapped[0] == os.pread(named.fileno(), 1, 0)[0] == semaphore.get_value() == turn
        writer[1] = turn
        assert reader[1] == os.pread(memfd, 1, 1)[0] == turn and os.pread(memfd, 99, 8192) == b"unmapped"


def viewer():
    writer = os.open("/dev/shm/viewed", os.O_RDWR | os.O_CREAT)
    os.ftruncate(writer, 1)
    view = mmap.mmap(os.open("/dev/shm/viewed", os.O_RDONLY), 0, prot=mmap.PROT_READ)
    for turn in range(1, 99):
        os.pwrite(writer, bytes([turn]), 0)
        yield
        assert view[0] == turn


def turns():
    run("printf 0 >/dev/shm/read; printf 00 >/dev/shm/written")
    read = mmap.mmap(os.open("/dev/shm/read", os.O_RDONLY), 0, prot=mmap.PROT_READ)
    written = mmap.mmap(os.open("/dev/shm/written", os.O_RDWR), 0)
    for turn in range(1, 10):
        yield
        assert read[:] * 2 == written[:] == b"%d" % (turn - 1) * 2
        written[1:] = b"%d" % turn
        change = f"cd /dev/shm; cat written; printf {turn} 1<>read; printf {turn} 1<>written"
        assert run(f"onnode 1 sh -c '{change}'") == f"{turn - 1}{turn}" and read[:] * 2 == written[:] == b"%d" % turn * 2


def files():
    os.makedirs("/var/tmp/work"), os.chdir("/var/tmp/work"), os.mkfifo("fifo")
    log, locked, removed = open("log", "wb", 0), open("/dev/shm/locked", "w"), []
    fcntl.flock(locked, fcntl.LOCK_EX)
    for turn in range(1, 99):
        removed.append(tempfile.TemporaryFile(dir=".", buffering=0))
        for file in removed + [log]:
            file.write(b"x")
        run("echo >>/dev/shm/closed; echo >>$HOME/closed")
        yield
        assert [(file.tell(), os.pread(file.fileno(), 99, 0)) for file in removed] == [(n, b"x" * n) for n in range(turn, 0, -1)]
        assert os.getcwd() == os.readlink(f"/proc/{os.getpid()}/cwd") == "/var/tmp/work"
        assert run("true 2>&- <>fifo || echo fails") == ("" if os.uname().nodename == "node1" else "fails")
        for where in "", "onnode 1":
            assert run(f"{where} cat log /dev/shm/closed $HOME/closed | wc -c") == str(3 * turn)
            assert run(f"{where} flock -n /dev/shm/locked true || echo held") == "held"
            assert os.getuid() == 0 or run(f"{where} cat /dev/shm/secret 2>&- || echo denied") == "denied"


def identities():
    os.makedirs("/var/tmp/same"), run("echo >/var/tmp/same/file; echo >$HOME/file")
    unwritable, removed = os.open("/dev/shm/unwritable", os.O_CREAT | os.O_RDWR, 0o400), tempfile.TemporaryFile(dir="/var/tmp")
    files = ["/ssi", "/var/tmp/same", "/var/tmp/same/file", "/mnt/user/file", "/dev/shm/unwritable", unwritable, removed.fileno()]
    first = [os.stat(file)[1:3] for file in files]
    while True:
        yield
        assert [os.stat(file)[1:3] for file in files] == first


def streams():
    with socket.create_server(("127.0.0.1", 0)) as server:
        pairs = [(socket.create_connection(server.getsockname()), server.accept()[0]), socket.socketpair()]
    children = [subprocess.Popen("cat", stdin=theirs, stdout=theirs) for _, theirs in pairs]
    tcp, unix = (theirs.close() or ours for ours, theirs in pairs)
    cat = subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    count = subprocess.Popen(["seq", "inf"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    ends = [(end.makefile("wb"), end.makefile("rb")) for end in (tcp, unix)] + [(cat.stdin, cat.stdout)]
    addresses = tcp.getsockname(), tcp.getpeername()
    for turn in range(4):
        data = os.urandom(30000)
        for writer, reader in ends:
            writer.write(data), writer.flush()
            assert reader.read(9) == data[:9]
        yield
        assert all(reader.read(29991) == data[9:] for _, reader in ends) and (tcp.getsockname(), tcp.getpeername()) == addresses
        expected = b"".join(b"%d\n" % (turn * 50000 + n) for n in range(1, 50001))
        assert count.stdout.read(len(expected)) == expected
    tcp.shutdown(socket.SHUT_WR), unix.shutdown(socket.SHUT_WR), cat.stdin.close(), count.stdout.close()
    assert [reader.read() for _, reader in ends] == [b""] * 3
    assert [child.wait() for child in children + [cat, count]] == [0, 0, 0, -signal.SIGPIPE]
    yield


def children():
    sleepers = [subprocess.Popen(["sleep", "600"], stdin=subprocess.DEVNULL) for _ in range(4)]
    for turn, sleeper in enumerate(sleepers):
        zombie = os.fork() or os._exit(turn + 1)
        os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
        yield
        assert os.wait() == (zombie, turn + 1 << 8) and os.waitpid(-1, os.WNOHANG) == (0, 0)
        if turn == 0:
            os.kill(sleeper.pid, signal.SIGSTOP)
            assert os.WIFSTOPPED(os.waitpid(sleeper.pid, os.WUNTRACED)[1])
            os.kill(sleeper.pid, signal.SIGCONT)
        sleeper.terminate()
        assert sleeper.wait() == -signal.SIGTERM
        run(f"while kill -0 {sleeper.pid} 2>&-; do :; done")
    yield


def locks():
    flock, posix, ofd = (open(f"/ssi/{name}", "r+") for name in ("flock", "posix", "ofd"))
    fcntl.flock(flock, fcntl.LOCK_EX), fcntl.lockf(posix, fcntl.LOCK_SH, 5, 1), fcntl.lockf(posix, fcntl.LOCK_EX, 0, 9)
    fcntl.fcntl(ofd, fcntl.F_OFD_SETLK, struct.pack("4q", fcntl.F_WRLCK, 0, 0, 0))
    while True:
        yield
        fcntl.lockf(posix, fcntl.LOCK_EX | fcntl.LOCK_NB, 0, 9)
        found = fcntl.fcntl(posix, fcntl.F_OFD_GETLK, struct.pack("4q", fcntl.F_WRLCK, 0, 7, 0))
        assert struct.unpack("4q", found)[:3] == (fcntl.F_RDLCK, 1, 5)
        with open("/ssi/flock") as again:
            assert libc.flock(again.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB) == -1


scenes = zip(*(globals()[name]() for name in sys.argv[1:]))
next(scenes)
print(os.getpid(), flush=True)
for line, _ in zip(sys.stdin, scenes):
    print("check", os.uname().nodename, flush=True)
