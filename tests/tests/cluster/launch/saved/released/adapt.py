"""adapt.py IMAGE XSAVE_BYTES: replaces what an image says of its processor and its kernel, and changes nothing else."""
import ctypes, struct, sys

PAGE, XSAVE_BYTES = 4096, int(sys.argv[2])


class Hash128(ctypes.Structure):
    _fields_ = [("halves", ctypes.c_uint64 * 2)]


xxhash = ctypes.CDLL("libxxhash.so.0")
xxhash.XXH3_128bits.restype, xxhash.XXH3_64bits_withSeed.restype = Hash128, ctypes.c_uint64


def checksum(data, seed):
    return struct.pack("<Q", xxhash.XXH3_64bits_withSeed(data, ctypes.c_size_t(len(data)), ctypes.c_uint64(seed)))


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def split_varint(data):
    length = next(at for at, byte in enumerate(data) if byte < 128) + 1
    return sum((byte & 127) << 7 * at for at, byte in enumerate(data[:length])), data[length:]


def edit(message, changes):
    """`changes` has, by protobuf tag, a function of the old value or the changes of a nested message."""
    edited = b""
    while message:
        key, message = split_varint(message)
        value, message = split_varint(message)
        if key & 7:
            value, message = message[:value], message[value:]
        change = changes.get(key >> 3, lambda same: same)
        value = edit(value, change) if isinstance(change, dict) else change(value)
        edited += varint(key) + (varint(len(value)) + value if key & 7 else varint(value))
    return edited


def empty_vdso(old):
    """An ELF image whose only section is an empty table of symbols."""
    return struct.pack("<40xQ12xH6xI", 64, 1, 11).ljust(len(old), b"\0")


machine = {1: lambda _: b"", 2: lambda _: b"sse2 ibpb_exit_to_user", 3: lambda _: XSAVE_BYTES, 4: empty_vdso}
thread = {3: lambda registers: (registers[:512] + b"\3").ljust(XSAVE_BYTES, b"\0")}
with open(sys.argv[1], "r+b") as file:
    image = file.read()
    version, offset = struct.unpack_from("<8xQ8xQ", image)
    (length,) = struct.unpack_from("<8xQ", image, offset)
    manifest = edit(image[offset + PAGE :][:length], {1: machine, 2: {6: {6: thread}}})
    head, body = struct.pack("<Q4080x", len(manifest)), manifest + bytes(-len(manifest) % PAGE)
    hashes = b"".join(bytes(xxhash.XXH3_128bits(body[at:], ctypes.c_size_t(PAGE))) for at in range(0, len(body), PAGE))
    header = struct.pack("<QQ4056x", offset, offset + PAGE + len(body))
    file.seek(16)
    file.write(checksum(header, version) + header + image[PAGE:offset] + checksum(head + hashes, offset) + head + body)
    file.truncate()
