# What cannot be saved is refused by name, and a job never runs twice.
# $1 is a command that changes the user.
refused 1 ">>" "ssirun --checkpoint saved true >file"
refused 1 "--stdin none" "echo | ssirun --checkpoint saved true"
refused 1 "GPU" "ssirun --checkpoint saved --gpus-per-task 1 true"
refused 255 "not on the cluster filesystem" "ssirun --checkpoint /dev/shm/saved true"
refused 1 "gets an empty /tmp" "ssirun --checkpoint saved /tmp/program"
refused 127 "absent" "ssirun --checkpoint saved ./absent"
refused 1 "ended with code 75" "ssirun --checkpoint own sh -c 'exit 75'"
refused 255 "cannot start one elsewhere" "ssirun --checkpoint remote -H node2 onnode 3 true"

cat >job.py <<'JOB'
import os, socket, time
outside = socket.socket(socket.AF_UNIX)
outside.connect("/run/ssi/admin.sock")
datagrams = socket.socket(type=socket.SOCK_DGRAM)
print("open", flush=True)
while not os.path.exists("close"):
    time.sleep(0.05)
outside.close(), datagrams.close()
while True:
    print("closed", flush=True)
    time.sleep(0.1)
JOB
start -H node2 /usr/bin/python3 job.py
progress 1
refused 1 "a connection to a process outside the job" "ssi job save --check $(job_id)"
refused 1 "neither TCP nor Unix" "ssi job save $(job_id)"
touch close
progress 2
: >err
save HUP

image=$(echo saved/ssi-image-*)
cp $image kept
printf damage | dd of=$image bs=1 seek=50000 conv=notrunc status=none
refused 255 "damaged" "ssirun --checkpoint saved /usr/bin/python3 job.py"
cat kept >$image
cp -a saved copied
refused 1 "is a copy" "ssirun --checkpoint copied /usr/bin/python3 job.py"
rm -r saved
mv copied saved
cp -al saved linked

start -H node3 --resume-copy /usr/bin/python3 job.py
progress 1
await '! ls saved/ssi-image-* 2>/dev/null'
kill -KILL $launcher
ends_with 137
refused 1 "was lost while it ran" "ssirun --checkpoint saved /usr/bin/python3 job.py"
refused 1 "has gone on from this save" "ssirun --checkpoint linked /usr/bin/python3 job.py"
await '! ps -e -o args | grep -qx "/usr/bin/python3 job.py"'

# These would be lost in silence.
cat >hidden.py <<'JOB'
import ctypes, fcntl, os, time
libc = ctypes.CDLL(None)
for path in "/tmp/mapped", "mapped":
    with open(path, "w+") as file:
        file.truncate(4096), fcntl.flock(file, fcntl.LOCK_EX)
        libc.mmap(None, 4096, 1, 1, file.fileno(), ctypes.c_long(0))
os.close(libc.mq_open(b"/queue", os.O_CREAT, 0o600, None))
if os.fork():
    print("open", flush=True)
time.sleep(1000)
JOB
rm -r saved
start -H node2 /usr/bin/python3 hidden.py
progress 1
for text in "mapped and locked: /tmp/mapped" "mapped and locked: $PWD/mapped" "POSIX message queues"; do
    refused 1 "$text" "ssi job save --check $(job_id)"
done
kill -HUP $launcher
ends_with 129

# A save waits for the end of a walk through /tmp, and no entry comes twice.
cat >walk.py <<'JOB'
import os, time
for name in range(3000):
    open(f"/tmp/{name}", "w").close()
for name in range(0, 3000, 3):
    os.remove(f"/tmp/{name}")
names = []
for entry in os.scandir("/tmp"):
    names.append(entry.name)
    if len(names) == 1:
        print("walking", flush=True)
    while not os.path.exists("walk"):
        time.sleep(0.05)
while not os.path.exists("end"):
    time.sleep(0.05)
exit(len(names) != 2000)
JOB
rm -r saved
start -H node2 /usr/bin/python3 walk.py
progress 1
refused 1 "/tmp is being read" "ssi job save --check $(job_id)"
touch walk
: >err
save
touch end
start -H node3 /usr/bin/python3 walk.py
ends_with 0

# A signal gives the usual exit code during a resume too, which the job's memory makes last.
rm -r saved
: >err
large='import time; memory = b"x" * (300 << 20); print("ready", flush=True); time.sleep(1000)'
start -H node2 /usr/bin/python3 -c "$large"
progress 1
save
start -H node3 /usr/bin/python3 -c "$large"
await '[ -n "$(job_id)" ]'
kill -HUP $launcher
ends_with 129

# Only root can trace a process that has switched PR_SET_DUMPABLE (4) off.
[ -n "$1" ] || exit 0
as=$1
rm -r saved out
hidden='import ctypes, time; ctypes.CDLL(None).prctl(4, 0); print("ready", flush=True); time.sleep(1000)'
start -H node2 /usr/bin/python3 -c "$hidden"
progress 1
refused 1 "python3: it has switched PR_SET_DUMPABLE off" "ssi job save $(job_id)"
kill -HUP $launcher
ends_with 129

rm -r saved
start -H node2 sh -c 'mkdir closed; exec 3>closed/file; chmod 0 closed; echo ready; exec sleep 1000'
progress 1
refused 1 "a directory that its user may not search" "ssi job save --check $(job_id)"
kill -HUP $launcher
ends_with 129
