"""A rank that changes its files in every way. No step can be repeated on the files that it has left."""
import mmap, os, shutil, time, zlib

rank = int(os.environ["PMI_RANK"])
table = os.open("table", os.O_RDWR)
os.mkdir(f"rank{rank}")
os.chdir(f"rank{rank}")
with open("map", "x+b") as file:
    file.truncate(3 << 20)
    mapped = mmap.mmap(file.fileno(), 0)
series = open("series", "x", buffering=1)

def put(path, mode, value):
    with open(path, mode) as file:
        file.write(f"{value}\n" * (20000 if path == "large" else 1))

for name in "left", "right", "large":
    put(name, "x", name)
for step in range(1, 10):
    place = step % 2 * 700000 + rank * 10
    mapped[step % 3 << 20] += step
    value = zlib.crc32(os.pread(table, 8, place) + mapped[:] + open("left", "rb").read() + open("large", "rb").read())
    os.pwrite(table, b"%08x" % value, place)
    print(value, file=series)
    put("log", "a", value)
    put("large", "w", value)
    put("new", "x", value)
    for old, new in ("new", "state"), ("left", "spare"), ("right", "left"), ("spare", "right"):
        os.rename(old, new)
    os.makedirs(f"step{step}/inner")
    os.link("state", f"step{step}/inner/state")
    os.symlink(str(value), f"step{step}/link")
    if step > 1:
        put(f"step{step - 1}/inner/done", "x", step)
        shutil.rmtree(f"step{step - 1}")
    os.chmod("log", os.stat("log").st_mode ^ 0o004)
    os.setxattr("log", f"user.{step}", b"", os.XATTR_CREATE)
    if rank == 0:
        print("step", step, value)
    put(f"../../watch/{rank}", "a", step)
    while os.path.exists(f"../../watch/hold{step}"):
        time.sleep(0.05)
