# Maps removed files of the directory in argv[1] privately. When /ssi/order1, /ssi/order2 and so on appear, it and its
# child (if argv[2] is `fork`) discard pages, and print the letters in all pages.
import ctypes, mmap, os, sys, time

PAGE = 4096
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p


def map_removed(letters, protection):
    path = f"{sys.argv[1]}/{letters}"
    with open(path, "w+b") as file:
        file.write(b"".join(letter.encode() * PAGE for letter in letters))
        file.flush()
        address = libc.mmap(None, (len(letters) + 1) * PAGE, protection, mmap.MAP_PRIVATE, file.fileno(), 0)
    os.unlink(path)
    return address


def discard_and_read(address, pages):
    libc.madvise(ctypes.c_void_p(address), pages * PAGE, mmap.MADV_DONTNEED)
    return ctypes.string_at(address, pages * PAGE)


read_only, writable = map_removed("ab", mmap.PROT_READ), map_removed("cde", mmap.PROT_READ | mmap.PROT_WRITE)
is_parent = sys.argv[2:] != ["fork"] or os.fork() != 0
own = writable + (0 if is_parent else PAGE)
ctypes.memset(own, ord("X"), PAGE)
# A loader changes pages and then protects them, as here.
protected = map_removed("fg" if is_parent else "fh", mmap.PROT_READ | mmap.PROT_WRITE)
ctypes.memset(protected, ord("Z"), PAGE)
libc.mprotect(ctypes.c_void_p(protected), 2 * PAGE, mmap.PROT_READ)
print("ready", os.getpid(), flush=True)
for number in range(1, 10):
    while not os.path.exists(f"/ssi/order{number}"):
        time.sleep(0.02)
    # A change after the move must stay private too.
    ctypes.memset(writable + 2 * PAGE, ord("Y"), PAGE)
    seen = discard_and_read(read_only, 2) + ctypes.string_at(own, PAGE)
    seen += discard_and_read(writable + (PAGE if is_parent else 0), 1) + discard_and_read(writable + 2 * PAGE, 1)
    # The original of a page that was changed before the move must come back too.
    seen += discard_and_read(own, 1) + discard_and_read(protected, 1)
    ctypes.memset(own, ord("X"), PAGE)
    # The kernel must refuse to read a page beyond the end of a file.
    with open("/proc/self/mem", "rb", buffering=0) as memory:
        for end in (read_only + 2 * PAGE, writable + 3 * PAGE):
            assert libc.pread(memory.fileno(), ctypes.create_string_buffer(1), 1, ctypes.c_long(end)) == -1
    pages = [set(seen[start : start + PAGE]) for start in range(0, len(seen), PAGE)]
    print(ascii("".join(chr(byte) for page in pages for byte in page)), flush=True)
