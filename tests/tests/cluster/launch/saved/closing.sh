# Connections between two nodes, within one, and over the loopback are saved twice while they are being closed.
cat >job.py <<'JOB'
import os, select, socket, struct, threading, time
STAGES = "closed", "silent", "half", "full", "both", "reset"

def pause():
    os.write(1, b"ready\n")
    for name in "one", "two":
        while not os.path.exists(name):
            time.sleep(0.05)
        os.write(1, b"resumed\n")

def rest(link):
    return link.makefile("rb").read()

def server(port):
    listener = socket.create_server(("", port))
    open(str(port), "w").close()
    closed, silent, half, full, both, reset = [listener.accept()[0] for _ in STAGES]
    for link in closed, half, both, reset:
        link.send(b"last")
    sent = full.send(bytes(8 << 20), socket.MSG_DONTWAIT)
    reset.recv(1), reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    closed.close(), silent.close(), reset.close()
    for link in half, full, both:
        link.shutdown(socket.SHUT_WR)
    pause()
    assert [rest(half), rest(both), int(rest(full))] == [b"before after", b"answer", sent]
    os.write(1, b"right\n")

def client(host, port):
    while not os.path.exists(str(port)):
        time.sleep(0.05)
    closed, silent, half, full, both, reset = [socket.create_connection((host, port)) for _ in STAGES]
    half.send(b"before "), both.send(b"answer"), both.shutdown(socket.SHUT_WR)
    reset.recv(1, socket.MSG_PEEK), reset.send(b"x")
    for link in closed, silent, half, both, reset:
        ended = select.poll()
        ended.register(link, select.POLLRDHUP), ended.poll()
    pause()
    assert [rest(closed), rest(silent), rest(half), rest(both), reset.recv(9)] == [b"last", b""] + [b"last"] * 3
    errors = [link.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for link in (closed, silent, both, reset)]
    assert errors == [0, 0, 0, 104], errors
    half.send(b"after"), full.send(b"%d" % len(rest(full)))
    half.close(), full.close()
    os.write(1, b"right\n")

first = [(server, 7000), (server, 7001), (server, 7002), (client, "node1", 7001), (client, "127.0.0.1", 7002)]
for work, *arguments in first if os.environ["PMI_RANK"] == "0" else [(client, "node1", 7000)]:
    threading.Thread(target=work, args=arguments).start()
JOB
for next in one two; do
    start -H node1,node2 /usr/bin/python3 job.py
    progress 6
    save
    touch $next
done
start -H node2,node1 /usr/bin/python3 job.py
ends_with 0
[ $(grep -c right out) = 6 ] || fail "a connection has changed"
