"""A parent moves and writes more than its slow reader takes. What it causes next must come out behind that."""
import fcntl, itertools, os, pty, signal, socket, subprocess, sys, time

BYTES = 20000


def parent(sink, cause, route):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    theirs, ours = [end.detach() for end in socket.socketpair()] if cause == "socket" else os.pipe()
    flag, again = f"/dev/shm/{os.getpid()}", os.open(f"/dev/fd/{sink}", os.O_WRONLY) if cause == "self" else None
    if cause not in ("exit", "self") and os.fork() == 0:
        os.close(ours), os.kill(os.getppid(), signal.SIGUSR1)
        while cause == "file" and not os.path.exists(flag):
            time.sleep(0.001)
        signal.sigwait([signal.SIGUSR1]) if cause == "signal" else cause == "file" or os.read(theirs, 1)
        os.write(sink, b"b"), os._exit(0)
    child = None if cause in ("exit", "self") else signal.sigwaitinfo([signal.SIGUSR1]).si_pid
    os.close(theirs), os.kill(os.getppid(), signal.SIGUSR2), signal.sigwait([signal.SIGUSR1])
    assert os.uname().nodename == f"node{route[-1]}" and os.write(sink, b"a" * BYTES) == BYTES
    match cause:
        case "pipe" | "socket": os.write(ours, b"x")
        case "close": os.close(ours)
        case "signal": os.kill(child, signal.SIGUSR1)
        case "file": os.mkdir(flag)
        case "self": os.write(again, b"b")


def scene(sink, cause, route):
    reader, writer = pty.openpty() if sink == "terminal" else os.pipe()
    sink == "terminal" or fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    if os.fork() == 0:
        os.close(reader), signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
        os.login_tty(writer) if sink == "terminal" else (os.dup2(writer, int(sink)), os.close(writer))
        number = 1 if sink == "terminal" else int(sink)
        pid = os.fork() or parent(number, cause, route) or os._exit(0)
        signal.sigwait([signal.SIGUSR2])
        for node in route:
            subprocess.run(["migrate", str(pid), node])
        os.kill(pid, signal.SIGUSR1), os.wait()
        cause == "exit" and os.write(number, b"b")
        sink == "terminal" and signal.pause()
        os._exit(0)
    os.close(writer)
    output = b""
    while len(output) <= BYTES and (part := os.read(reader, 4096)):
        output += part
        time.sleep(0.01)
    os.close(reader), os.wait()
    assert output == b"a" * BYTES + b"b", (sink, cause, output.find(b"b"), output.replace(b"aa", b""))


for sink, cause in itertools.product(sys.argv[1].split(","), sys.argv[2].split(",")):
    scene(sink, cause, sys.argv[3:])
print("in order")
