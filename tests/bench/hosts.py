"""Simulated hosts: network namespaces on one switch, whose links tbf limits in both directions."""

import ctypes
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path


def run(command: str) -> None:
    subprocess.run(command.split(), check=True, stdout=subprocess.DEVNULL)


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.1)


def isolated(*arguments: str, signal: str = "KILL") -> list[str]:
    """A command that runs Python in namespaces, whose processes, mounts and links end with it.

    Python gets `signal` when that command is killed, or its caller exits.
    """
    unshare = ["unshare", "--net", "--pid", "--mount-proc", f"--kill-child={signal}"]
    return ["setpriv", "--pdeathsig=KILL", *unshare, sys.executable, *arguments]


def rerun_isolated(option: str) -> None:
    """Reruns this script with `option`, in namespaces of its own."""
    if status := subprocess.call(isolated(*sys.argv, option)):
        sys.exit(status)


def make_scratch() -> Path:
    run("mount -t tmpfs tmpfs /run")
    scratch = tempfile.mkdtemp(dir="/run")
    os.environ.update(HOME=scratch, TMPDIR=scratch)
    return Path(scratch)


def make_switch() -> None:
    run("ip link add switch up type bridge")
    run("ip address add 198.18.0.254/24 dev switch")


class Host:
    def __init__(self, number: int, mbit: int, scratch: Path) -> None:
        self.name = name = f"host{number}"
        self.address = f"198.18.0.{number + 1}"
        self.home = scratch / name
        self.point = self.home / "mnt"
        self.point.mkdir(parents=True)
        self.servers: list[subprocess.Popen[bytes]] = []
        self.client: subprocess.Popen[bytes] | None = None

        run(f"ip netns add {name}")
        self.connect()
        run(f"ip -n {name} address add {self.address}/24 dev eth0")
        for device in "lo", "eth0":
            run(f"ip -n {name} link set {device} up")
        run(f"ip -n {name} route replace 198.18.0.0/24 dev eth0 congctl cubic")

        shaper = f"root tbf rate {mbit}mbit burst 128kb limit"
        run(f"tc qdisc add dev {name} {shaper} 512kb")
        run(f"tc -n {name} qdisc add dev eth0 {shaper} 1500kb")

    def connect(self) -> None:
        """Links the host's eth0 to a port of the switch that has the host's name."""
        run(f"ip link add {self.name} up master switch type veth peer name eth0 netns {self.name}")

    def start(self, *command: str | Path) -> subprocess.Popen[bytes]:
        with open(self.home / "log", "ab") as log:
            enter = ["nsenter", f"--net=/run/netns/{self.name}"]
            return subprocess.Popen([*enter, *command], stdout=log, stderr=log)

    def enter(self) -> None:
        """Moves the calling thread to this host."""
        with open(f"/run/netns/{self.name}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), "setns failed")

    def port_counters(self) -> list[str]:
        rows = (line.split(":") for line in Path("/proc/net/dev").read_text().splitlines())
        return next(row[1].split() for row in rows if row[0].strip() == self.name)

    def bytes_sent(self) -> int:
        return int(self.port_counters()[0])

    def bytes_received(self) -> int:
        return int(self.port_counters()[8])

    def unmount(self) -> None:
        if self.client:
            run(f"umount {self.point}")
            self.client.wait()
            self.client = None

    def stop_servers(self) -> None:
        while self.servers:
            server = self.servers.pop()
            server.kill()
            server.wait()


def remount(hosts: Sequence[Host], command: Sequence[str | Path]) -> None:
    """Gives each host a new mount, with cold caches."""
    for host in hosts:
        host.unmount()
        host.client = host.start(*command, host.point)

    wait_for("the mounts", lambda: all(host.point.is_mount() for host in hosts))


def shut_down(hosts: Sequence[Host]) -> None:
    for step in Host.unmount, Host.stop_servers:
        for host in hosts:
            step(host)
