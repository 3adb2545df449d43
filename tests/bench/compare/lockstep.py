"""A network that moves in steps, so that round trips are counted instead of timed.

In each step, all frames that the hosts have sent travel one hop, so a round trip is two steps. A
step is held back until each host has done what it can. Slow or busy CPUs therefore make the
steps longer, but hardly change their number.
"""

import contextlib
import os
import select
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator

from delay import FRAME_BYTES_MAX, TapHost

STEP_SECONDS = 0.01
# A program may compute for seconds, and the cluster's heartbeats cannot wait that long.
HOLD_SECONDS_MAX = 0.08
RECHECK_SECONDS = 0.002
# A frame begins with a virtio header, and then an Ethernet header.
IP_OFFSET = 10 + 14
IPV4, TCP = b"\x08\x00", 6


def payload_bytes(frame: bytes) -> int:
    """The size of the frame's TCP data."""
    if frame[IP_OFFSET - 2 : IP_OFFSET] != IPV4 or frame[IP_OFFSET + 9] != TCP:
        return 0

    tcp_offset = IP_OFFSET + 4 * (frame[IP_OFFSET] & 0xF)
    return len(frame) - tcp_offset - 4 * (frame[tcp_offset + 12] >> 4)


def processes(namespaces: Collection[int]) -> dict[int, int]:
    """The processes in these network namespaces, each with its namespace."""
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if (namespace := os.stat(f"/proc/{name}/ns/net").st_ino) in namespaces:
                found[int(name)] = namespace
    return found


def cpu_time(pid: int) -> int | None:
    with contextlib.suppress(OSError):
        # The value of clock_getcpuclockid(3), which Python lacks.
        return time.clock_gettime_ns(~pid << 3 | 2)
    return None


def is_runnable(pid: int) -> bool:
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            file = os.open(f"/proc/{pid}/task/{thread}/stat", os.O_RDONLY)
            try:
                if b") R " in os.read(file, 64):
                    return True
            finally:
                os.close(file)
    return False


def busy_among(namespaces: Collection[int]) -> set[int]:
    """Those of the network namespaces in which a process has something to do."""
    members = processes(namespaces)
    before = {pid: cpu_time(pid) for pid in members}
    busy: set[int] = set()
    for pid, namespace in members.items():
        if namespace not in busy and is_runnable(pid):
            busy.add(namespace)

    # A program and its mount can wake each other so that each is asleep when it is examined.
    for pid, namespace in members.items():
        if (nanos := cpu_time(pid)) is None or nanos != before[pid]:
            busy.add(namespace)
    return busy


class Network:
    """Passes frames between the taps of its hosts: at once, or in steps while `is_stepping`."""

    def __init__(self) -> None:
        self.hosts: list[TapHost] = []
        self.unplugged: set[TapHost] = set()
        self.is_stepping = False

        # Advances with each step, as a clock that slows down with the CPUs.
        self.steps = 0
        self.stepped = threading.Condition()
        # The steps in which data was under way, and the host had nothing to do but wait.
        self.idle_steps: Counter[TapHost] = Counter()
        self.bytes_received: Counter[TapHost] = Counter()

        self.in_flight: list[tuple[TapHost, bytes]] = []
        threading.Thread(target=self.forward, daemon=True).start()

    def add(self, host: TapHost) -> None:
        for tap in host.host_tap, host.port_tap:
            os.set_blocking(tap, False)
        self.hosts = [*self.hosts, host]

    def forward(self) -> None:
        while True:
            if self.is_stepping:
                time.sleep(STEP_SECONDS)
                self.step()
            else:
                taps = [tap for host in self.hosts for tap in (host.host_tap, host.port_tap)]
                select.select(taps, [], [], STEP_SECONDS)
                self.collect()
                self.deliver()

    def step(self) -> None:
        self.collect()
        if any(payload_bytes(frame) for _, frame in self.in_flight):
            self.idle_steps.update(self.await_idle_hosts())
            self.collect()

        self.deliver()
        with self.stepped:
            self.steps += 1
            self.stepped.notify_all()

    def await_steps(self, count: int) -> None:
        with self.stepped:
            end = self.steps + count
            self.stepped.wait_for(lambda: self.steps >= end)

    def await_idle_hosts(self) -> list[TapHost]:
        """Waits until each host has been idle. Returns those that have, if that takes too long."""
        deadline = time.monotonic() + HOLD_SECONDS_MAX
        hosts = {os.stat(f"/run/netns/{host.name}").st_ino: host for host in self.hosts}

        busy = busy_among(hosts)
        while busy and time.monotonic() < deadline:
            time.sleep(RECHECK_SECONDS)
            busy = busy_among(busy)

        return [host for namespace, host in hosts.items() if namespace not in busy]

    def collect(self) -> None:
        for host in self.hosts:
            self.in_flight += ((host, frame) for frame in self.read(host, host.host_tap))

    def deliver(self) -> None:
        for host, frame in self.in_flight:
            write(host.port_tap, frame)
        self.in_flight.clear()

        # The switch has already passed them on to their ports.
        for host in self.hosts:
            for frame in self.read(host, host.port_tap):
                self.bytes_received[host] += payload_bytes(frame)
                write(host.host_tap, frame)

    def read(self, host: TapHost, tap: int) -> Iterator[bytes]:
        with contextlib.suppress(BlockingIOError):
            while frame := os.read(tap, FRAME_BYTES_MAX):
                if host not in self.unplugged:
                    yield frame


def write(tap: int, frame: bytes) -> None:
    # A device rejects frames until it is up.
    with contextlib.suppress(OSError):
        os.write(tap, frame)
