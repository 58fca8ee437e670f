# What ordinary runtimes have open is saved: Python's Manager and fork server, Java's mapped lock, and no io_uring.
# $1 is a command that changes the user.
as=$1
cat >job.py <<'JOB'
import ctypes, errno, fcntl, multiprocessing, os, time
if __name__ == "__main__":
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.syscall(425, 8, bytes(120)) == -1 and ctypes.get_errno() == errno.ENOSYS
    context = multiprocessing.get_context("forkserver")
    with context.Manager() as manager:
        with open("/tmp/mapped", "w+") as file:
            file.truncate(4096), fcntl.flock(file, fcntl.LOCK_EX)
            libc.mmap(None, 4096, 1, 1, file.fileno(), ctypes.c_long(0))
        runs = manager.list()
        for run in range(3):
            while not os.path.exists(f"run{run}"):
                time.sleep(0.05)
            worker = context.Process(target=runs.append, args=(run,))
            worker.start(), worker.join()
            print(runs, "locked" if os.system("flock -sn /tmp/mapped true") else "free")
JOB
for run in 0 1 2; do
    touch run$run
    start -H node$((1 + run % 2)) /usr/bin/python3 job.py
    [ $run = 2 ] || { progress 1; save; }
done
ends_with 0
printf '[%s] locked\n' 0 '0, 1' '0, 1, 2' | cmp - out && ! grep Error err || fail "wrong output"
