"""Delays what a local cluster's node sends to the other nodes: `delay.py MILLISECONDS`, in its network namespace.

Not every kernel has netem. So the packets are routed into a TUN device, and sent on from here when they are due. This
prints a line when the route is in place, and ends with its input.
"""

import collections
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# More specific than the route of eth0, so it wins, except for a socket that is bound to eth0.
NODES = "10.77.0.0/28"

delay = float(sys.argv[1]) / 1000
address = subprocess.check_output(["ip", "-4", "-br", "address", "show", "eth0"], text=True).split()[2].split("/")[0]
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"delay", IFF_TUN | IFF_NO_PI))
link = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
link.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
for device in ["all", "eth0"]:
    with open(f"/proc/sys/net/ipv4/conf/{device}/rp_filter", "w") as setting:
        setting.write("0")
subprocess.run(["ip", "link", "set", "delay", "txqueuelen", "10000", "up"], check=True)
subprocess.run(["ip", "route", "add", NODES, "dev", "delay", "src", address], check=True)
print("ready", flush=True)

queue: collections.deque[tuple[float, bytes]] = collections.deque()
while True:
    wait = max(0, queue[0][0] - time.monotonic()) if queue else None
    readable = select.select([tun, sys.stdin], [], [], wait)[0]
    if sys.stdin in readable:
        break
    if readable and (packet := os.read(tun, 65_536))[0] >> 4 == 4:
        queue.append((time.monotonic() + delay, packet))
    while queue and queue[0][0] <= time.monotonic():
        packet = queue.popleft()[1]
        link.sendto(packet, (socket.inet_ntoa(packet[16:20]), 0))
