"""Long-lived programs that catch errors and go on; see long_lived.rs.

Usage: long_lived.py PROGRAM DIRECTORY SCRATCH [ATTEMPT]
Makes one attempt for each number on its input, and prints "ok" or the error. With ATTEMPT, it only
checks the result of that attempt. SCRATCH is a directory outside the mount.
"""

import contextlib
import logging
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path


def content(number: int) -> bytes:
    return f"result {number}\n".encode() * 100


def git(*arguments: str | Path) -> str:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    done = subprocess.run(
        ["git", *identity, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    if done.returncode:
        raise OSError(done.stderr)
    return done.stdout


class Program:
    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch

    def start(self) -> None:
        pass

    def attempt(self, number: int) -> None:
        raise NotImplementedError

    def check(self, number: int) -> None:
        raise NotImplementedError


class Worker(Program):
    """Publishes one file for each task, and leaves a failed task's temporary file behind."""

    def attempt(self, number: int) -> None:
        temporary = Path(f"attempt-{number}")
        temporary.write_bytes(content(number))
        temporary.rename(f"task-{number}")

    def check(self, number: int) -> None:
        assert Path(f"task-{number}").read_bytes() == content(number)


class Service(Program):
    """Keeps its log open, in a directory beside its database."""

    @contextlib.contextmanager
    def connect(self) -> Iterator[sqlite3.Connection]:
        with contextlib.closing(sqlite3.connect("db", isolation_level=None)) as database:
            yield database

    def start(self) -> None:
        os.mkdir("logs")
        logging.basicConfig(filename="logs/service.log")
        with self.connect() as database:
            database.execute("create table requests(number)")

    def attempt(self, number: int) -> None:
        with self.connect() as database:
            database.execute("insert into requests values(?)", [number])
        Path("logs/status").write_bytes(content(number))
        logging.error("request %d", number)

    def check(self, number: int) -> None:
        with self.connect() as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
            assert database.execute("select max(number) from requests").fetchall() == [(number,)]


class Trainer(Program):
    """Keeps its log open, and replaces its checkpoint with a synced one."""

    def start(self) -> None:
        logging.basicConfig(filename="train.log")

    def attempt(self, number: int) -> None:
        with open("next", "wb", buffering=0) as file:
            file.write(content(number))
            os.fsync(file.fileno())
        os.replace("next", "checkpoint")
        logging.error("step %d", number)

    def check(self, number: int) -> None:
        assert Path("checkpoint").read_bytes() == content(number)


class Mirror(Program):
    """Fetches a new commit each time. Like a CI runner, it first removes stale lock files."""

    def start(self) -> None:
        git("init", "--initial-branch=main", self.scratch)
        git("init", "--bare", "--initial-branch=main", ".")

    def attempt(self, number: int) -> None:
        (self.scratch / "file").write_bytes(content(number))
        git("-C", self.scratch, "add", "file")
        git("-C", self.scratch, "commit", "--message", str(number))

        for lock in Path().rglob("*.lock"):
            lock.unlink()
        git("fetch", "--no-auto-gc", self.scratch, "+main:main")

    def check(self, number: int) -> None:
        git("fsck", "--strict")
        assert git("show", "main:file").encode() == content(number)


def main() -> None:
    name, directory, scratch, *checked = sys.argv[1:]
    program = {kind.__name__: kind for kind in Program.__subclasses__()}[name](Path(scratch))
    os.chdir(directory)
    if checked:
        return program.check(int(checked[0]))

    logging.raiseExceptions = False
    program.start()
    for line in sys.stdin:
        try:
            program.attempt(int(line))
            print("ok", flush=True)
        except (OSError, sqlite3.Error) as error:
            print(repr(error), flush=True)


main()
