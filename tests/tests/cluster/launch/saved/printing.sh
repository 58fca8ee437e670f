# Python prints as on a terminal: each line at once, in one write, and whole although a stop interrupts that write.
# The user's own start-up module still runs. $1 is a command that changes the user.
as=$1
unset PYTHONUNBUFFERED
mkdir own && echo 'mark = "own"' >own/sitecustomize.py
cat >long.py <<'JOB'
import os
with open("pid", "w") as file:
    file.write(str(os.getpid()))
print("x" * 4000000)
JOB
cat >short.py <<'JOB'
import os, sitecustomize
print("one", end=" ")
os.write(1, b"first ")
print(sitecustomize.mark)
os._exit(0)
JOB
cat >job.sh <<'JOB'
/usr/bin/python3 long.py | {
    head -c 1 >/dev/null
    kill -STOP $(cat pid)
    until grep -q '^State:.T' /proc/$(cat pid)/status; do sleep 0.05; done
    kill -CONT $(cat pid)
    wc -c
}
/usr/bin/python3 short.py
/usr/bin/python3 -c 'import sys; print("by line" if sys.stdout.line_buffering else "by block")' >file
JOB
PYTHONPATH=$PWD/own start sh job.sh
ends_with 0
[ "$(xargs <out)" = "4000000 first one own" ] || fail "wrong output"
[ "$(cat file)" = "by block" ] || fail "a file is written $(cat file)"
