"""Hosts whose links have latency, also on kernels without netem.

A link is a pair of tap devices, and a process that passes frames between them after a delay.
"""

import contextlib
import fcntl
import multiprocessing
import os
import select
import struct
import time
from collections import deque
from pathlib import Path

from hosts import Host, run

# From linux/if_tun.h.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x2, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
FRAME_BYTES_MAX = 66_000


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    request = struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR)
    fcntl.ioctl(tap, TUNSETIFF, request)

    # With segmentation offload, frames have up to 64 KiB, so relaying takes little CPU time.
    fcntl.ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    run(f"ip link set {name} txqueuelen 20000")
    return tap


def relay(host: int, port: int, seconds: float) -> None:
    """Delays what the host sends. What it receives was delayed by the sender's link."""

    def deliver(tap: int, frame: bytes) -> None:
        # A device rejects frames until it is up.
        with contextlib.suppress(OSError):
            os.write(tap, frame)

    in_flight: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        readable = select.select([host, port], [], [], timeout)[0]
        if port in readable:
            deliver(host, os.read(port, FRAME_BYTES_MAX))
        if host in readable:
            in_flight.append((time.monotonic() + seconds, os.read(host, FRAME_BYTES_MAX)))

        while in_flight and in_flight[0][0] <= time.monotonic():
            deliver(port, in_flight.popleft()[1])


class TapHost(Host):
    """Its link carries only the frames that something passes between its two taps."""

    def connect(self) -> None:
        self.host_tap, self.port_tap = open_tap("eth0"), open_tap(self.name)
        run(f"ip link set eth0 netns {self.name}")
        run(f"ip link set {self.name} up master switch")

    def lift_limits(self) -> None:
        """Leaves only the latency: no rate limit, no slow start, and large TCP buffers."""
        run(f"tc qdisc delete dev {self.name} root")
        run(f"tc -n {self.name} qdisc delete dev eth0 root")

        windows = "congctl reno initcwnd 20000 initrwnd 20000"
        run(f"ip -n {self.name} route replace 198.18.0.0/24 dev eth0 {windows}")
        buffers = [f"net.ipv4.tcp_{kind}mem=4096 {64 << 20} {64 << 20}" for kind in "rw"]
        if self.start("sysctl", *buffers).wait():
            raise OSError("cannot enlarge TCP's buffers")


class DistantHost(TapHost):
    """A round trip between two such hosts takes `millis`."""

    def __init__(self, number: int, mbit: int, scratch: Path, millis: int) -> None:
        super().__init__(number, mbit, scratch)

        link = self.host_tap, self.port_tap, millis / 2 / 1000
        multiprocessing.get_context("fork").Process(target=relay, args=link, daemon=True).start()
