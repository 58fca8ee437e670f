"""The client of `cargo xtask test-shares`. The argument is the directory of the kernel's modules."""
import fcntl
import hashlib
import os
import subprocess
import sys
import time

TREE = "/usr/include/linux"
OPTIONS = "vers=4.1,hard,lookupcache=positive,addr=10.77.0.100,clientaddr=10.77.0.200"
sums: dict[str, str] = {}


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def copy_through(fault: str) -> None:
    """Copies the tree while the host makes a fault, and keeps a file with unsynced writes open meanwhile."""
    longest, data, count = 0.0, os.urandom(3 << 20), 0
    with open(fault + ".open", "wb", buffering=0) as unsynced:
        unsynced.write(data)
        # This sends the pages without a commit.
        os.fstat(unsynced.fileno())
        while count < 100 or not os.path.exists(fault + ".done"):
            source, start = sources[count % len(sources)], time.monotonic()
            target, contents = f"{fault}/{count // len(sources)}{source}", read(source)
            os.makedirs(os.path.dirname(target), exist_ok=True)
            with open(target, "xb") as file:
                file.write(contents)
            sums[target] = hashlib.md5(contents).hexdigest()
            longest, count = max(longest, time.monotonic() - start), count + 1
            if count == 20:
                print("host:", fault)
        unsynced.write(data)
    sums[unsynced.name] = hashlib.md5(data * 2).hexdigest()
    print(f"{fault}: {count} files copied; the longest took {longest:.1f} s")


subprocess.run(["modprobe", "-d", sys.argv[1], "nfsv4"], check=True)
subprocess.run(
    "ip address add 10.77.0.200/24 dev eth0 && ip link set eth0 up && mkdir /tmp/lab /tmp/top && "
    f"mount -i -t nfs -o {OPTIONS} 10.77.0.100:/lab /tmp/lab && mount -i -t nfs -o {OPTIONS} 10.77.0.100:/ /tmp/top",
    shell=True,
    check=True,
)
os.chdir("/tmp/lab")
assert os.listdir("/tmp/top/lab/..") == ["lab"] and os.path.islink("link") and not os.path.exists("link")
# git reads its pack, which has the mode 0444, while it still writes it.
subprocess.run(
    "mkdir /tmp/origin && cp /usr/include/linux/a*.h /tmp/origin && git -C /tmp/origin init -q -b main && "
    "git -C /tmp/origin add . && git -C /tmp/origin -c user.name=a -c user.email=a@b commit -qm first && "
    "git -c pack.threads=2 clone -q --template= file:///tmp/origin clone && git -C clone fsck && "
    "diff -r -x .git /tmp/origin clone",
    shell=True,
    check=True,
    user=1001,
    group=1001,
)
sources = sorted(f"{directory}/{name}" for directory, _, names in os.walk(TREE) for name in names)[::3]

with open("locked", "wb", buffering=0) as locked:
    fcntl.lockf(locked, fcntl.LOCK_EX)
    for step in ["contend", "kill", "reload", "move"]:
        copy_through(step)
        # This fails if the lock has been lost.
        locked.write(step.encode() + b" ")
        os.fsync(locked.fileno())
        assert not os.path.exists("rival"), "a job has got the lock"
while not (os.path.exists("rival") and read("rival")):
    time.sleep(0.1)
assert read("rival") == b"contend kill reload move "
with open("sums", "w") as listing:
    listing.writelines(f"{digest}  {path}\n" for path, digest in sums.items())
