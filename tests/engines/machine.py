"""A host with its own name, processes and mounts, which can vanish, and the programs on it."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from pathlib import Path

from hosts import Host, make_scratch, make_switch, run

TOP = Path(__file__).resolve().parents[2]
JOBS = TOP / "tests/engines/jobs"
MOUNT_POINT = Path("/run/mnt")
FUSE_CONTROL = Path("/run/fusectl")
MACHINES_MAX = 250
# Enough to wait out a vanished mount's 90 s on a busy machine.
WAIT_SECONDS_MAX = 300


class Failure(Exception):
    """The scenario cannot continue."""


def wait_until(what: str, condition: Callable[[], object], interval: float = 0.02) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting for {what}")
        time.sleep(interval)


class Program:
    """A process group whose output goes to files."""

    def __init__(self, log: Path, command: list[str | Path], environment: dict[str, str]) -> None:
        self.name = log.name
        self.output, self.errors = log.with_suffix(".out"), log.with_suffix(".err")
        with self.output.open("w") as output, self.errors.open("w") as errors:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, stderr=errors,
                env=environment, cwd="/", bufsize=0, start_new_session=True,
            )

    def lines(self) -> list[str]:
        """The complete lines of standard output so far."""
        return self.output.read_text().split("\n")[:-1]

    def send(self, line: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{line}\n".encode())

    def has_exited(self) -> bool:
        return self.process.poll() is not None

    def failure(self) -> Failure:
        errors = self.errors.read_text(errors="replace")[-1500:].strip()
        return Failure(f"{self.name} exited with {self.process.returncode}: {errors}")

    def run_until(self, what: str, condition: Callable[[], object]) -> None:
        wait_until(what, lambda: self.has_exited() or condition())
        if self.has_exited():
            raise self.failure()

    def await_lines(self, count: int) -> None:
        self.run_until(f"line {count} of {self.name}", lambda: len(self.lines()) >= count)

    def finish(self) -> list[str]:
        """Closes standard input, waits for success, and returns the output."""
        assert self.process.stdin
        self.process.stdin.close()
        wait_until(f"the end of {self.name}", self.has_exited)
        if self.process.returncode != 0:
            raise self.failure()
        return self.lines()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


def prepare_site() -> Path:
    """Sets up what all machines share, inside the test's namespaces. Returns scratch space."""
    os.umask(0o022)
    scratch = make_scratch()
    make_switch()
    # A bridge otherwise takes the lowest address of its ports, which changes as they come and go.
    run("ip link set switch address 02:00:00:00:00:01")

    MOUNT_POINT.mkdir()
    FUSE_CONTROL.mkdir()
    run(f"mount -t fusectl fusectl {FUSE_CONTROL}")

    names = "".join(f"198.18.0.{number + 1} host{number}\n" for number in range(MACHINES_MAX))
    (scratch / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
    run(f"mount --bind {scratch}/hosts /etc/hosts")
    return scratch


class Machine(Host):
    def __init__(self, number: int, scratch: Path, logs: Path) -> None:
        super().__init__(number, 10_000, scratch)
        self.logs = logs
        self.launched = 0
        self.fuse_abort: FileIO | None = None
        self.environment = {
            "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
            "LANG": "C.UTF-8",
            **dict.fromkeys(["HOME", "TMPDIR", "XDG_RUNTIME_DIR"], str(self.home)),
        }

        # The shell is the machine's init: it reaps orphans, and its death kills every process.
        script = f"hostname {self.name}; mount -t tmpfs tmpfs /dev/shm; echo up; read -r"
        unshare = ["unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        self.init = Program(
            logs / f"{self.name}-init",
            ["nsenter", f"--net=/run/netns/{self.name}", *unshare, "bash", "-ec", script],
            self.environment,
        )
        self.init.await_lines(1)

    def launch(self, name: str, *command: str | Path, **variables: str) -> Program:
        self.launched += 1
        pid = self.init.process.pid
        processes = f"--pid=/proc/{pid}/ns/pid_for_children"
        enter = ["nsenter", f"--target={pid}", "--net", "--mount", "--uts", "--ipc", processes]
        return Program(
            self.logs / f"{self.name}-{self.launched}-{name}",
            [*enter, *command],
            self.environment | variables,
        )

    def execute(self, *command: str | Path) -> list[str]:
        return self.launch(Path(command[0]).name, *command).finish()

    def mount(self, *command: str | Path) -> None:
        """Starts a FUSE server that stays in the foreground. The command lacks the mount point."""

        def connection() -> str:
            table = Path(f"/proc/{self.init.process.pid}/mountinfo").read_text()
            rows = map(str.split, table.splitlines())
            return next((row[2].split(":")[1] for row in rows if row[4] == str(MOUNT_POINT)), "")

        self.launch("mount", *command, MOUNT_POINT).run_until("the mount", connection)
        # Opened now, because the number may belong to another mount once this one is gone.
        self.fuse_abort = FileIO(FUSE_CONTROL / connection() / "abort", "w")

    def vanish(self) -> None:
        """Drops all packets first, so that no peer sees a connection close."""
        run(f"ip link set {self.name} nomaster")
        self.init.kill()

        # A mount that is killed together with its guard can leave threads stuck in the kernel.
        if self.fuse_abort:
            self.fuse_abort.write(b"1")
            self.fuse_abort.close()
            self.fuse_abort = None
