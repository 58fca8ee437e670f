# A job is saved while the standard error of ssirun hangs. While that is full, it is resumed and outlives a failed save.
cat >hung.py <<'WRAPPER'
import os, sys, tempfile
with tempfile.TemporaryDirectory(dir="/tmp") as directory:
    os.mkfifo(directory + "/pipe")
    pipe = os.open(directory + "/pipe", os.O_RDWR | os.O_NONBLOCK)
os.write(pipe, bytes(4 << 20))
os.set_blocking(pipe, True)
os.dup2(pipe, 2)
os.execvp(sys.argv[1], sys.argv[1:])
WRAPPER
echo 'exec "$@" 2>/dev/full' >full.sh
cat >job <<'JOB'
echo started
until [ -e block ]; do sleep 0.1; done
exec 5</proc/uptime
echo blocked
until [ -e go ]; do sleep 0.1; done
echo finished
JOB
as='/usr/bin/python3 hung.py'
start bash job
progress 1
save

# A claim file that cannot be written causes a warning before the resume.
mkdir .out.ssi-keep
touch block
as="env SSI_JOB_STDOUT=$PWD/out sh full.sh"
await '[ -z "$(job_id)" ]'
start bash job
progress 1
refused 1 /proc/uptime "ssi job save $(job_id)"
touch go
ends_with 0
[ "$(xargs <out)" = 'started blocked finished' ] || fail "wrong output"
