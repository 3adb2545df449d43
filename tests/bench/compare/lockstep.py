"""A network that moves in steps, so that round trips are counted instead of timed.

In each step, all frames that the hosts have sent travel one hop, so a round trip is two steps. A
step is held back until no process has anything left to do. Slow or busy CPUs therefore make the
steps longer, but hardly change their number.
"""

import contextlib
import os
import select
import threading
import time
from collections import Counter
from collections.abc import Iterator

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


def cpu_times() -> dict[int, int]:
    """The CPU time of each other process in this PID namespace."""
    times = {}
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError):
            # The value of clock_getcpuclockid(3), which Python lacks.
            times[pid] = time.clock_gettime_ns(~pid << 3 | 2)

    del times[os.getpid()]
    return times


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


def busy_processes() -> Iterator[int]:
    before = cpu_times()
    yield from filter(is_runnable, before)

    # A program and its mount can wake each other so that each is asleep when it is examined.
    yield from (pid for pid, nanos in cpu_times().items() if nanos != before.get(pid))


def network_namespace(pid: int) -> int | None:
    with contextlib.suppress(OSError):
        return os.stat(f"/proc/{pid}/ns/net").st_ino
    return None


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
        """Waits until all hosts are idle. Returns those that are, if that takes too long."""
        deadline = time.monotonic() + HOLD_SECONDS_MAX
        while time.monotonic() < deadline:
            if not any(busy_processes()):
                return self.hosts
            time.sleep(RECHECK_SECONDS)

        busy = set(map(network_namespace, busy_processes()))
        return [it for it in self.hosts if os.stat(f"/run/netns/{it.name}").st_ino not in busy]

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
