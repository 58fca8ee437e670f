"""Hands a file to another node while a write-back of its mapping waits unread in the kernel's queue.

Usage: late_write_back.py PID... SHELL... with three of each. A PID is that of a node's data daemon, and a SHELL is the
start of a command line that runs on that node. Kernels before 6.16 call such pages clean at once.
"""

import contextlib
import os
import select
import shlex
import signal
import subprocess
import sys

AGENT = """
import ctypes, mmap, os, sys, threading, time
def hold():
    begun = threading.Semaphore(0)
    def write(file):
        begun.release()
        os.pwrite(file, block, 0)
    threads = [threading.Thread(target=write, args=[file]) for file in held]
    for thread in threads:
        thread.start()
        begun.acquire()
    return threads
for line in sys.stdin:
    result = None
    exec(line)
    print(result, flush=True)
"""
# More than the daemon has buffers for large requests.
WRITERS = 80
# The test passes however long these are. If they are too short, it may miss the fault.
FILL_SECONDS, HANDOVER_SECONDS = 1, 2


class Agent:
    def __init__(self, shell):
        command = [*shlex.split(shell), "/usr/bin/python3", "-c", AGENT]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def start(self, line):
        print(line, file=self.process.stdin)

    def result(self):
        return self.process.stdout.readline().strip() or sys.exit("an agent has failed")

    def run(self, line):
        self.start(line)
        return self.result()


def shell(script):
    return subprocess.check_output([*shlex.split(commands[1]), "sh", "-ec", script], text=True)


pids, commands = dict(enumerate(map(int, sys.argv[1:4]), 1)), dict(enumerate(sys.argv[4:], 1))
leader = int(shell("ssi fs status --wait | awk '$2 == \"leader\" { print $1 }'"))
other, stopped = (node for node in commands if node != leader)
shell(f"""mkdir -p /ssi/late/held; cd /ssi/late; ssi fs setstripe -c 1 -i {stopped} --copies 1 held
    ssi fs setstripe -c 1 -i {leader} --copies 1 shared; head -c 64K /dev/zero >> shared; sync shared""")
mapper, writer = Agent(commands[other]), Agent(commands[leader])
mapper.run(f"held = [os.open(f'/ssi/late/held/{{n}}', os.O_RDWR | os.O_CREAT | os.O_DIRECT) for n in range({WRITERS})]")
mapper.run("block = mmap.mmap(-1, 65536); [thread.join() for thread in hold()]")
for agent in mapper, writer:
    agent.run("file = os.open('/ssi/late/shared', os.O_RDWR)")
mapper.run("pages = mmap.mmap(file, 0); pages[:] = b'm' * len(pages)")

os.kill(pids[stopped], signal.SIGSTOP)
try:
    mapper.run(f"threads = hold(); time.sleep({FILL_SECONDS})")
    # As the kernel's flusher does: SYNC_FILE_RANGE_WRITE.
    mapper.run("ctypes.CDLL(None).sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)")
    writer.start("result = os.pread(file, 2, 0); os.pwrite(file, b'w', 1); os.fsync(file)")
    select.select([writer.process.stdout], [], [], HANDOVER_SECONDS)
finally:
    # After ten seconds, the node replaces the stopped daemon.
    with contextlib.suppress(ProcessLookupError):
        os.kill(pids[stopped], signal.SIGCONT)
seen = writer.result()
mapper.run("[thread.join() for thread in threads]; pages.flush()")
kept = writer.run("result = os.pread(file, 3, 0)")
for agent in mapper, writer:
    agent.process.communicate()
print(f"Linux {os.uname().release}: the other node read {seen}, and the file begins with {kept}")
sys.exit((seen, kept) != ("b'mm'", "b'mwm'"))
