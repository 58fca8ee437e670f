# Like Julia, the program ignores SIGTRAP and writes through /proc/self/mem. Both outlast a check, a resume and a
# restart. $1 is a command that changes the user.
as=$1
cat >job.py <<'JOB'
import ctypes, os, signal, time
signal.signal(signal.SIGTRAP, signal.SIG_IGN)
text, memory = ctypes.create_string_buffer(4), os.open("/proc/self/mem", os.O_RDWR)
copy = os.dup(memory)
os.lseek(memory, ctypes.addressof(text), os.SEEK_SET)
print("ready", flush=True)
for letter, descriptor in zip("abc", (memory, copy, memory)):
    while not os.path.exists(letter):
        time.sleep(0.05)
    os.kill(os.getpid(), signal.SIGTRAP)
    os.write(descriptor, letter.encode())
    print(text.value.decode(), flush=True)
JOB
start /usr/bin/python3 job.py
progress 1
refused 0 "can be saved" "ssi job save --check $(job_id)"
touch a
progress 2
save
touch b c
start /usr/bin/python3 job.py
ends_with 0
[ "$(xargs <out)" = 'ready a ab abc' ] || fail "wrong output"

rm b c
: >out
$as /usr/bin/python3 job.py >>out 2>&1 &
await 'grep -qx a out'
$as ssi checkpoint $! image --kill || fail "no checkpoint"
wait
touch b c
$as ssi restart image >>out && [ "$(xargs <out)" = 'ready a ab abc' ] || fail "wrong output after the restart"
