"""Does on a node what `unpack` or `untar` of shares.py does, with the syncs that NFS requires. Prints microseconds."""
import os
import sys
import time

lab, top, start = os.open("/ssi/lab", os.O_RDONLY), "/ssi/lab/" + os.urandom(4).hex(), time.monotonic()
for directory, _, names in os.walk("/usr/include/linux"):
    target = directory.replace("/usr/include/linux", top)
    os.mkdir(target)
    os.fsync(lab)
    for name in names:
        with open(f"{directory}/{name}", "rb") as source, open(f"{target}/{name}", "wb", buffering=0) as copy:
            os.fsync(lab)
            if sys.argv[1] == "untar":
                os.utime(copy.fileno())
                os.fsync(lab)
            copy.write(source.read())
            os.fsync(copy)
        os.utime(copy.name, (1, 1))
        os.fsync(lab)
print((time.monotonic() - start) * 1e6)
