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

from hosts import Host, run, wait_for

BIN = Path(os.environ.get("DFS_BIN", Path(__file__).resolve().parents[2] / "target/release"))
METRICS_PORT = 7401


def has_moosefs() -> bool:
    return all(map(shutil.which, ["mfsmaster", "mfschunkserver", "mfsmount"]))


def has_nfs() -> bool:
    return bool(shutil.which("rpc.nfsd")) and "nfsd" in Path("/proc/filesystems").read_text()


class Comparison(ABC):
    def __init__(self, hosts: Sequence[Host], node_mib: int) -> None:
        self.hosts, self.node_mib = hosts, node_mib

    @abstractmethod
    def files(self, system: str, *mount: str | Path) -> None:
        """Measures a running system, and stops it. The command `mount` lacks the mount point."""

    def dfs(self, programs: Path = BIN) -> None:
        peers = ",".join(host.address for host in self.hosts)
        options = ["--insecure", "--one-release", f"--memory={self.node_mib}MiB", "--peers", peers]
        for host in self.hosts:
            addresses = [f"--listen={host.address}", f"--http={host.address}:{METRICS_PORT}"]
            host.servers.append(host.start(programs / "dfs-node", *addresses, *options))

        def has_formed() -> bool:
            command = [str(programs / "dfs"), "--nodes", peers, "status", "--json"]
            status = json.loads(subprocess.run(command, capture_output=True).stdout or "{}")
            return len(status.get("nodes", [])) == len(self.hosts) and status["repair"]["known"]

        wait_for("the cluster", has_formed)
        self.files("dfs", programs / "dfs-mount", "-f", "--insecure", "--wait=30s", peers)

    def moosefs(self) -> None:
        if not has_moosefs():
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

    def nfs(self) -> None:
        """The kernel's NFS 4.2 exports a tmpfs of the first host, without replicas."""
        server = self.hosts[0]
        for directory in server.point, "/var/lib/nfs":
            run(f"mount -t tmpfs tmpfs {directory}")
        Path("/var/lib/nfs/etab").touch()

        enter = f"nsenter --net=/run/netns/{server.name}"
        run(f"{enter} mount -t nfsd nfsd /proc/fs/nfsd")
        run(f"{enter} exportfs -io rw,fsid=0,no_root_squash 198.18.0.0/24:{server.point}")
        server.servers.append(server.start("rpc.mountd", "--foreground", "--no-nfs-version=3"))
        run(f"{enter} rpc.nfsd --no-nfs-version=3 --grace-time=10")

        try:
            # Clients with the same host name would keep taking over each other's state.
            mount = f'hostname "client$$" && mount -t nfs -o vers=4.2 {server.address}:/ "$0"'
            self.files("NFS", "unshare", "--uts", "sh", "-c", mount)
        finally:
            run(f"{enter} rpc.nfsd 0")
