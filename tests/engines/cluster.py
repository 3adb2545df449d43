"""A dfs cluster of three nodes, and the machines that mount it."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from machine import MOUNT_POINT, WAIT_SECONDS_MAX, Failure, Machine, prepare_site, wait_until

BIN = Path(os.environ["DFS_BIN"])
NODES = 3
# Every job has its own directory in this one.
PARENT = MOUNT_POINT / "jobs"


class Cluster:
    def __init__(self, logs: Path, mount_options: str) -> None:
        self.logs, self.mount_options = logs, mount_options
        self.scratch = prepare_site()
        self.machines: list[Machine] = []
        self.nodes = [self.add_machine() for _ in range(NODES)]
        # These two never fail. The first coordinates jobs, and the second is a worker.
        self.head, self.steady = self.add_machine(), self.add_machine()

    def start(self) -> None:
        for machine in self.nodes:
            self.start_node(machine, "--peers")
        self.heal()

        self.mount(self.head)
        self.mount(self.steady)
        self.head.execute("mkdir", "--mode=777", PARENT)

    def stop(self) -> None:
        for machine in self.machines:
            machine.vanish()

    def add_machine(self) -> Machine:
        self.machines.append(Machine(len(self.machines), self.scratch, self.logs))
        return self.machines[-1]

    def addresses(self) -> str:
        return ",".join(machine.address for machine in self.nodes)

    def start_node(self, machine: Machine, discovery: str) -> None:
        options = ["--insecure", "--one-release", "--memory=1GiB", f"--listen={machine.address}"]
        machine.launch("node", BIN / "dfs-node", *options, discovery, self.addresses())

    def mount(self, machine: Machine) -> None:
        options = ["--foreground", "--insecure", f"--log={os.environ.get('RUST_LOG', 'info')}"]
        if self.mount_options:
            options += ["-o", self.mount_options]
        machine.mount(BIN / "dfs-mount", *options, self.addresses())

    def dfs(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(BIN / "dfs"), "--insecure", "--nodes", self.addresses(), *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX)

    def query(self, command: str) -> Any:
        result = self.dfs(command, "--json")
        if not result.stdout:
            raise Failure(result.stderr.strip())
        return json.loads(result.stdout)

    def leader(self) -> Machine:
        leaders = [node["address"] for node in self.query("status")["nodes"] if node["leader"]]
        for machine in self.nodes:
            if f"{machine.address}:7400" in leaders:
                return machine
        raise Failure("the cluster has no leader")

    def sessions(self) -> dict[str, str | None]:
        """The host name of each client ID."""
        return {session["client"]: session["host"] for session in self.query("sessions")}

    def remove(self, machine: Machine) -> None:
        machine.vanish()
        if machine in self.nodes:
            self.nodes.remove(machine)

    def heal(self) -> None:
        """Replaces a lost node, and waits until the cluster can lose any other."""
        if len(self.nodes) < NODES:
            self.nodes.append(self.add_machine())
            self.start_node(self.nodes[-1], "--join")

        def is_redundant() -> bool:
            status = json.loads(self.dfs("status", "--json").stdout or "{}")
            voters = {node["address"] for node in status.get("nodes", []) if node["voter"]}
            expected = {f"{machine.address}:7400" for machine in self.nodes}
            return voters == expected and status["health"] == "healthy"

        wait_until("a healthy cluster", is_redundant, interval=0.5)
