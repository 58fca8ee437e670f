"""A client of NFS 4.1, for what libnfs lacks: sessions, reclaims and repeated opens. It uses the names of client.py.

The numbers are the operations and attributes of RFC 8881.
"""
import io

FOR_READING, FOR_WRITING, FOR_BOTH = 1, 2, 3
SIZE, ACL, MODE, SPACE_TOTAL = 4, 12, 33, 44


def xdr(*items: int | str | bytes) -> bytes:
    """Encodes numbers as words and texts as strings. Bytes are encoded already."""
    encoders = {int: struct.Struct(">I").pack, str: lambda text: opaque(text.encode()), bytes: bytes}
    return b"".join(encoders[type(item)](item) for item in items)


def mask(attribute: int) -> bytes:
    return xdr(2, (1 << attribute) % 2**32, 1 << attribute >> 32)


def valued(attribute: int, *words: int | str) -> bytes:
    return mask(attribute) + opaque(xdr(*words))


def lookups(path: str) -> list[bytes]:
    return [xdr(15, name) for name in path.split("/") if name]


class Session:
    """A machine with one user. A new object with the same name is the same machine after a reconnection."""

    is_fragmenting = False

    def __init__(self, name: str, uid: int = 1001, reclaims: bool = False) -> None:
        self.uid, self.link, self.count = uid, socket.socket(), 0
        assert ctypes.CDLL(None).bindresvport(self.link.fileno(), None) == 0
        self.link.connect(("10.77.0.100", 2049))
        self.replies = self.link.makefile("rb")
        granted = self.send(xdr(42, bytes(8), name, 0, 0, 0))
        self.id, limits = granted.read(8), xdr(0, 1 << 20, 1 << 20, 4096, 16, 1, 0)
        self.session = self.send(xdr(43, self.id, granted.read(4), 0, limits, limits, 0, 1, 0)).read(16)
        if not reclaims:
            self.finish_reclaims()

    def send(self, *operations: bytes) -> io.BytesIO:
        """Returns the reply, from the result of the first operation on."""
        user = opaque(xdr(0, "", self.uid, self.uid, 0))
        call = xdr(os.urandom(4), 0, 2, 100003, 4, 1, 1, user, 0, 0, "", 1, len(operations), *operations)
        if self.is_fragmenting:
            self.link.sendall(xdr(8, call[:8]))
            call = call[8:]
        self.link.sendall(xdr(1 << 31 | len(call), call))
        if not (reply := self.replies.read(int.from_bytes(self.replies.read(4), "big") % 2**31)):
            raise OSError("no reply")
        if status := int.from_bytes(reply[24:28], "big"):
            raise OSError(lib.nfsstat4_to_str(status))
        return io.BytesIO(reply[44:])

    def call(self, path: str | bytes, operation: bytes) -> bytes:
        """Applies an operation to a path in the share "lab", or to a file handle, and returns its result."""
        walk = [xdr(22, path)] if isinstance(path, bytes) else [xdr(24), *lookups(f"lab/{path}")]
        self.count += 1
        return self.send(xdr(53, self.session, self.count, 0, 0, 0), *walk, operation).read()[44 + 8 * len(walk) :]

    def finish_reclaims(self) -> None:
        self.call("", xdr(58, 0))

    def unmount(self) -> None:
        self.send(xdr(44, self.session))
        self.send(xdr(57, self.id))

    def get(self, path: str | bytes, attribute: int) -> int:
        result = self.call(path, xdr(9, mask(attribute)))
        return int.from_bytes(result[8 + 4 * result[3] :], "big")

    def set(self, path: str | bytes, attributes: bytes) -> None:
        self.call(path, xdr(34, bytes(16), attributes))

    def open(self, name: str, access: int, create: bytes = b"") -> None:
        how = xdr(1, 0, create) if create else xdr(0)
        self.state = self.call("", xdr(18, 0, access, 0, self.id, "opener", how, 0, name))[:16]

    def handle(self, path: str) -> bytes:
        return self.call(path, xdr(10))

    def open_handle(self, handle: bytes, access: int) -> None:
        self.state = self.call(handle, xdr(18, 0, access, 0, self.id, "opener", 0, 4))[:16]

    def read(self, path: str | bytes, count: int) -> bytes:
        return self.call(path, xdr(25, self.state, 0, 0, count))[8 : 8 + count]

    def write(self, name: str, data: bytes, is_stable: bool = False) -> None:
        self.call(name, xdr(38, self.state, 0, 0, 2 * is_stable, opaque(data)))

    def commit(self, name: str) -> None:
        self.call(name, xdr(5, 0, 0, 0))

    def close(self, name: str) -> None:
        self.call(name, xdr(4, 0, self.state))

    def lock(self, name: str, byte: int, reclaims: bool = False) -> None:
        if reclaims:
            self.state = self.call(name, xdr(18, 0, FOR_BOTH, 0, self.id, "opener", 0, 1, 0))[:16]
        else:
            self.open(name, FOR_BOTH)
        self.locks = self.call(name, xdr(12, 2, int(reclaims), 0, byte, 0, 1, 1, 0, self.state, 0, self.id, "locker"))

    def unlock(self, name: str, length: int) -> None:
        self.call(name, xdr(14, 2, 0, self.locks[:16], 0, 0, 0, length))

    def test_lock(self, name: str, byte: int, owner: str = "locker") -> None:
        self.call(name, xdr(13, 2, 0, byte, 0, 1, self.id, owner))

    def poll_lock(self, name: str, byte: int) -> None:
        """Makes one attempt of a client that waits."""
        self.open(name, FOR_BOTH)
        self.call(name, xdr(12, 4, 0, 0, byte, 0, 1, 1, 0, self.state, 0, self.id, "locker"))
