# Neither root in the container of a job, nor another user who knows its run, counts as a part of it.
job=(--every 1h -H node1 sh -c '[ -e second ] && exit; touch own; echo; exec sleep 1001')
start "${job[@]}"
progress 1
await 'rank=$(pgrep -xf "sleep 1001")'
localview nsenter --pid --target $rank touch /ssi/roots || fail "nsenter"
kill -KILL $launcher
wait
touch second
refused 0 "gone back to its start" '$as ssirun --checkpoint saved "${job[@]}"'
[ -e roots ] && [ ! -e own ] || fail "the files are $(ls)"
/usr/bin/python3 - <<'END' || fail "another user has joined the run"
import errno, fcntl, os

def send(command, name):
    request = bytearray(f"{command}\0{77}".ljust(16000, "\0"), "ascii")
    fcntl.ioctl(os.open(name, os.O_WRONLY | os.O_CREAT), 0xFE8053A1, request)

JOIN_AS_LAUNCHER, ADD_OUTPUT = 1, 3
send(JOIN_AS_LAUNCHER, "anchor")
send(ADD_OUTPUT, "first")
os.seteuid(os.stat("saved").st_uid)
try:
    send(ADD_OUTPUT, "foreign")
except OSError as error:
    exit(error.errno != errno.EBADF)
exit(1)
END
