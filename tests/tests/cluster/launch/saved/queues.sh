# Sixty connections are saved while their queues are full in both directions, and deliver every byte after the resume.
cat >job.py <<'JOB'
import os, socket, time
def await_file(name):
    while not os.path.exists(name):
        time.sleep(0.05)
rank, block = int(os.environ["PMI_RANK"]), bytes(range(251)) * 1000
if rank == 0:
    listener = socket.create_server(("", 7000), backlog=100)
    open("listening", "w").close()
    links = [listener.accept()[0] for _ in range(60)]
else:
    await_file("listening")
    links = [socket.create_connection(("node1", 7000)) for _ in range(60)]
sent = [0] * 60
for index, link in list(enumerate(links)) * 3:
    link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
    try:
        while True:
            sent[index] += link.send(block[sent[index] % 251:], socket.MSG_DONTWAIT)
    except BlockingIOError:
        pass
print("sent", sum(sent), flush=True)
await_file("go")
total = 0
for link in links:
    link.shutdown(socket.SHUT_WR)
    data = link.makefile("rb").read()
    assert data == (block * (len(data) // len(block) + 1))[:len(data)]
    total += len(data)
print("received", total, flush=True)
JOB
start -H node1,node2 /usr/bin/python3 job.py
progress 2
refused 0 "can be saved" "ssi job save --check $(job_id)"
peak=$(localview sh -c 'cat $(pgrep -f "ssi job-[k]eeper" | sed "s,.*,/proc/&/status,")' |
    awk '/^VmHWM/ { print $2 }' | sort -n | tail -n 1)
[ "$peak" -lt $((64 << 10)) ] || fail "the keeper has used $peak KiB"
save
touch go
start -H node2,node1 /usr/bin/python3 job.py
ends_with 0
amounts() { sed -n "s/^$1 //p" out | sort -n | xargs; }
[ "$(amounts sent)" = "$(amounts received)" ] && [ "$(amounts sent | cut -d' ' -f1)" -gt $((16 << 20)) ] ||
    fail "bytes are lost"
echo "sent $(amounts sent), peak $peak KiB"
