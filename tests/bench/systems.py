"""Starts the file systems that are compared, with a server on each host and two replicas in RAM."""

import json
import os
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

from hosts import Host, wait_for

BIN = Path(os.environ.get("DFS_BIN", Path(__file__).resolve().parents[2] / "target/release"))


class Comparison(ABC):
    def __init__(self, hosts: Sequence[Host], node_mib: int) -> None:
        self.hosts, self.node_mib = hosts, node_mib

    @abstractmethod
    def files(self, system: str, *mount: str | Path) -> None:
        """Measures a running system, and stops it. The command `mount` lacks the mount point."""

    def dfs(self) -> None:
        peers = ",".join(host.address for host in self.hosts)
        options = ["--insecure", "--one-release", f"--memory={self.node_mib}MiB", "--peers", peers]
        for host in self.hosts:
            host.servers.append(host.start(BIN / "dfs-node", "--listen", host.address, *options))

        def has_formed() -> bool:
            command = [str(BIN / "dfs"), "--nodes", peers, "status", "--json"]
            status = json.loads(subprocess.run(command, capture_output=True).stdout or "{}")
            return len(status.get("nodes", [])) == len(self.hosts) and status["repair"]["known"]

        wait_for("the cluster", has_formed)
        self.files("dfs", BIN / "dfs-mount", "-f", "--insecure", "--wait=30s", peers)

    def moosefs(self) -> None:
        if not all(map(shutil.which, ["mfsmaster", "mfschunkserver", "mfsmount"])):
            print("skipped: MooseFS is not installed", file=sys.stderr)
            return

        master = self.hosts[0]
        # MooseFS would otherwise run at a higher priority than dfs and the load.
        nice = os.nice(0)

        def daemon(host: Host, program: str, *settings: str) -> None:
            common = ["WORKING_USER=root", "WORKING_GROUP=root", f"NICE_LEVEL={nice}"]
            config = host.home / f"{program}.cfg"
            config.write_text("\n".join([*common, f"DATA_PATH={host.home}", *settings, ""]))
            host.servers.append(host.start(program, "-f", "-c", config))

        def has_logged(host: Host, text: str) -> bool:
            return text in (host.home / "log").read_text()

        (master.home / "metadata.mfs").write_text("MFSM NEW")
        (master.home / "exports").write_text("* / rw,alldirs,maproot=0\n")
        daemon(master, "mfsmaster", f"EXPORTS_FILENAME={master.home}/exports")
        wait_for("the master", lambda: has_logged(master, "initialized properly"))

        for host in self.hosts:
            (host.home / "chunks").mkdir()
            (host.home / "disks").write_text(f"{host.home}/chunks 4GiB\n")
            disks = f"HDD_CONF_FILENAME={host.home}/disks"
            daemon(host, "mfschunkserver", disks, f"MASTER_HOST={master.address}")

        # The master assigns no chunks until the servers have scanned and reported their disks.
        time.sleep(12)
        self.files("MooseFS", "mfsmount", "-f", "-H", master.address, f"-omfsnice={nice}")
