import ctypes, faulthandler, select, stat, termios, tty
from os import O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY
from socket import *

# `ssi shell` would stop together with its own command.
if os.fork():
    os.wait(), os._exit(0)
faulthandler.dump_traceback_later(120, exit=True)
os.chdir("/ssi")
os.umask(0)
libc = ctypes.CDLL(None, use_errno=True)
buffer = ctypes.create_string_buffer(9000)
signal.signal(signal.SIGUSR1, lambda *_: None)
signal.signal(signal.SIGUSR2, lambda *_: None)
signal.siginterrupt(signal.SIGUSR2, False)


def c(name, *arguments):
    """Unlike Python's own calls, this does not repeat after EINTR."""
    result = getattr(libc, name)(*(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), name)
    return result


def become(uid, gid, groups):
    os.setgroups(groups), os.setgid(gid), os.setuid(uid)


def serve(name, kind=SOCK_STREAM):
    server = socket(AF_UNIX, kind)
    server.setsockopt(SOL_SOCKET, SO_PASSCRED, name.startswith("cred"))
    server.bind(name)
    if kind != SOCK_DGRAM:
        server.listen(999)
    return server


def connect(name, kind=SOCK_STREAM):
    client = socket(AF_UNIX, kind)
    client.connect(name)
    return client


def ids(ucred):
    return struct.unpack("3i", ucred)[1:]


def is_native(fd):
    return os.readlink(f"/proc/self/fd/{fd}").startswith("/ssi/")


IPC_RMID, IPC_STAT, GETALL, GETNCNT, SETVAL, SETALL = 0, 2, 13, 14, 16, 17
IPC_NOWAIT, MSG_NOERROR, SEM_UNDO = 0o4000, 0o10000, 0x1000


def send(queue, kind, text):
    return c("msgsnd", queue, struct.pack("q", kind) + text, len(text), 0)


def receive(queue, kind=0, room=8192, flags=0):
    length = c("msgrcv", queue, buffer, room, kind, flags)
    return struct.unpack_from(f"q{length}s", buffer)


def semop(semaphores, change, flags=0):
    return c("semop", semaphores, struct.pack("3h", 0, change, flags), 1)


def values(semaphores):
    c("semctl", semaphores, 0, GETALL, buffer)
    return struct.unpack_from("2h", buffer)


SHM_RDONLY, SHM_RND, SHM_REMAP = 0o10000, 0o20000, 0o40000
libc.shmat.restype = ctypes.c_long


def word(address):
    return ctypes.c_long.from_address(address)


def segment_status(segment):
    """The size, the creator's and the last user's pid, and the number of attachments."""
    c("shmctl", segment, IPC_STAT, buffer)
    return struct.unpack_from("q24x2iq", buffer, 48)


def patiently(function, *arguments):
    while True:
        try:
            return function(*arguments)
        except InterruptedError:
            pass
