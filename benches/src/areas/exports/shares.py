"""The workloads of shares.rs, which run in the tests' NFS client. Each returns its seconds."""
MIB = 1 << 20
SET_MTIME, FILE_SYNC = 54, 2


def write1m(mount: Mount) -> float:
    if "stream" in mount.list("/"):
        mount.call("unlink", "/stream")
    raw, block, start = Raw(mount), os.urandom(MIB), time.monotonic()
    with mount.open("/stream", os.O_WRONLY | os.O_CREAT):
        for index in range(STREAM_MIB):
            raw.write("/stream", index * MIB, block)
        raw.commit("/stream")
    return time.monotonic() - start


def read1m(mount: Mount) -> float:
    """The first read of a new file. Neither server's disk cache is dropped."""
    write1m(mount)
    start = time.monotonic()
    with mount.open("/stream", os.O_RDONLY) as file:
        for index in range(STREAM_MIB):
            assert len(file.read(index * MIB, MIB)) == MIB
    return time.monotonic() - start


def unpack(mount: Mount) -> float:
    """Makes the calls of tar for the kernel's user headers. Each request walks the whole path, as libnfs does."""
    raw, top, start = Raw(mount), "/" + os.urandom(4).hex(), time.monotonic()
    for directory, _, names in os.walk("/usr/include/linux"):
        target = directory.replace("/usr/include/linux", top)
        mount.call("mkdir", target)
        for name in names:
            path = f"{target}/{name}"
            with open(f"{directory}/{name}", "rb") as source, mount.open(path, os.O_WRONLY | os.O_CREAT):
                raw.write(path, 0, source.read())
                raw.commit(path)
            mount.call("utimes", path, struct.pack("4q", 1, 0, 1, 0))
    return time.monotonic() - start


def untar() -> float:
    """Sends the five requests that Linux's client makes of tar's calls for each file. They name it by its handle."""
    client, get_handle = Session(os.urandom(4).hex(), 1000), xdr(10)
    handles, start = {"/usr/include": client.call("", get_handle)}, time.monotonic()
    length = len(handles["/usr/include"])

    def apply(handle: bytes, operation: bytes, *last: bytes) -> bytes:
        client.count += 1
        head = [xdr(53, client.session, client.count, 0, 0, 0), xdr(22, handle)]
        return client.send(*head, operation, xdr(9, mask(SIZE)), *last).read()[52:]

    for directory, _, names in os.walk("/usr/include/linux"):
        above, own = os.path.split(directory)
        make = xdr(6, 2, own if len(handles) > 1 else os.urandom(4).hex(), valued(MODE, 0o755))
        handles[directory] = apply(handles[above], make, get_handle)[-length:]
        for name in names:
            create = xdr(18, 0, FOR_WRITING, 0, client.id, "tar", 1, 3, os.urandom(8), valued(MODE, 0o644), 0, name)
            opened = apply(handles[directory], create, get_handle)
            state, file = opened[:16], opened[-length:]
            # This replaces the verifier of the exclusive create.
            apply(file, xdr(34, state, valued(SET_MTIME, 0)))
            with open(f"{directory}/{name}", "rb") as source:
                apply(file, xdr(38, state, 0, 0, FILE_SYNC, opaque(source.read())))
            apply(file, xdr(34, state, valued(SET_MTIME, 1, 0, 1, 0)))
            apply(file, xdr(4, 0, state))
    return time.monotonic() - start
