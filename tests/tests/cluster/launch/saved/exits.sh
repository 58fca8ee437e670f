# A job has a zombie, and children that keep exiting while it is being stopped. No exit status may be lost or repeated.
cat >job.py <<'JOB'
import os, time
def start(code, seconds):
    child = os.fork()
    if child == 0:
        time.sleep(seconds)
        os._exit(code)
    return child
def code_of(child): return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
zombie = start(7, 0)
os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
while not os.path.exists("go"):
    children = [start(code, (16 - code) / 4000) for code in range(16)]
    assert list(map(code_of, children)) == list(range(16))
    print("round", flush=True)
print("zombie", code_of(zombie))
JOB
for _ in $(seq "$1"); do
    start /usr/bin/python3 job.py
    progress 2
    save
done
touch go
start /usr/bin/python3 job.py
ends_with 0
[ "$(tail -n 1 out)" = 'zombie 7' ] || fail "wrong output"
! grep DUMPABLE err || fail "an exit was taken for an obstacle"
