"""The programs that are compared: command-line tools, and small applications of real libraries.

A program works in rounds, in the current directory. Each round has its own name, so that hosts can
run rounds at the same time. $LOCAL is a directory outside the file system.
"""

import fcntl
import hashlib
import io
import logging
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import cycle, islice
from pathlib import Path
from typing import Any, BinaryIO

TREE_FILES = 200
C_FILES = 12
GUEST_UID = 1001


def content(key: str, size: int = 2000) -> bytes:
    return hashlib.shake_128(key.encode()).hexdigest(size // 2).encode()


def write(path: str, data: bytes, *, sync: bool = False) -> None:
    with open(path, "wb", buffering=0) as file:
        file.write(data)
        if sync:
            os.fsync(file)


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise ValueError(f"{what} is {found!r:.60} instead of {expected!r:.60}")


def expect_file(path: str, key: str) -> None:
    expect(path, Path(path).read_bytes(), content(key))


def keys(name: str, count: int) -> list[str]:
    return [f"{name}.{number}" for number in range(count)]


class Program:
    """Only `run` is measured. The situation decides on which host each step runs."""

    # The operations in a round.
    count = 20
    # Unmeasured rounds, for a program whose cost matters once its caches are warm.
    warm_up_rounds = 0
    mount_options = "rw"
    # The errors that it has caught in the current step.
    failed_calls = 0

    def set_up(self) -> None:
        """Creates what all rounds share."""

    def prepare(self, name: str, count: int) -> None:
        """Creates the input of a round."""

    def run(self, name: str, count: int) -> None:
        raise NotImplementedError

    def check(self, name: str, count: int) -> None:
        """Raises an exception unless the round's result is right."""
        raise NotImplementedError

    def shell(self, line: str, name: str = "") -> None:
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", line],
            env=os.environ | {"NAME": name},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )
        if result.returncode:
            raise ChildProcessError(f"exit code {result.returncode}: {result.stdout[-200:]}")

    def chmod(self, path: str, mode: int) -> None:
        os.chmod(path, mode)

    def open_as_guest(self, path: str) -> None:
        """Only the user changes, so the mode's bits for the group apply."""
        os.seteuid(GUEST_UID)
        try:
            os.close(os.open(path, os.O_RDONLY))
        finally:
            os.seteuid(0)

    @contextmanager
    def surviving_errors(self) -> Iterator[None]:
        """Like a service, logs an error and goes on with the next task."""
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            self.failed_calls += 1
            print(error, file=sys.stderr)


@dataclass
class Tool(Program):
    """Each step is a line of Bash, in which $NAME is the round's name.

    $LOCAL/tree is a source tree, with archives of it in tree.tar and tree.zip.
    """

    run_line: str
    check_line: str = "diff -r $LOCAL/tree $NAME"
    prepare_line: str = ""
    set_up_line: str = ""
    count: int = TREE_FILES

    def set_up(self) -> None:
        tree = Path(os.environ["LOCAL"], "tree")
        for number in range(TREE_FILES):
            path = tree / f"{number // 40}/{number // 10}/{number}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content(str(number)))
        for kind in "tar", "zip":
            shutil.make_archive(str(tree), kind, tree)

        self.shell(self.set_up_line)

    def prepare(self, name: str, count: int) -> None:
        self.shell(self.prepare_line, name)

    def run(self, name: str, count: int) -> None:
        self.shell(self.run_line, name)

    def check(self, name: str, count: int) -> None:
        self.shell(self.check_line, name)


class Tasks(Program):
    """A round is a series of independent tasks, each with its own key."""

    def task(self, key: str) -> None:
        raise NotImplementedError

    def check_task(self, key: str) -> None:
        expect_file(key, key)

    def run(self, name: str, count: int) -> None:
        for key in keys(name, count):
            with self.surviving_errors():
                self.task(key)

    def check(self, name: str, count: int) -> None:
        for key in keys(name, count):
            self.check_task(key)


class Create(Tasks):
    """Writes a file per task."""

    count = 200

    def task(self, key: str) -> None:
        write(key, content(key))


class CreateAsGuest(Create):
    """The same in another user's directory, for which Linux also checks the ACL."""

    def set_up(self) -> None:
        os.chown(".", 1000, 1000)


class UnpackHere(Create):
    """Lets tar unpack the round's files into the current directory, from a pipe."""

    def run(self, name: str, count: int) -> None:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for key in keys(name, count):
                member = tarfile.TarInfo(key)
                member.size = len(data := content(key))
                tar.addfile(member, io.BytesIO(data))

        subprocess.run(["tar", "xf", "-"], input=archive.getvalue(), check=True)


class CreateAndSync(Tasks):
    def task(self, key: str) -> None:
        write(key, content(key), sync=True)


class WriteAndRename(Tasks):
    count = 100

    def task(self, key: str) -> None:
        write(f"{key}.tmp", content(key))
        os.rename(f"{key}.tmp", key)


class Mkdir(Tasks):
    def task(self, key: str) -> None:
        os.mkdir(key)

    def check_task(self, key: str) -> None:
        expect(key, os.listdir(key), [])


class Unlink(Tasks):
    def prepare(self, name: str, count: int) -> None:
        for key in keys(name, count):
            write(key, content(key))

    def task(self, key: str) -> None:
        os.unlink(key)

    def check_task(self, key: str) -> None:
        expect(f"the existence of {key}", os.path.lexists(key), False)


class AppendAndSync(Tasks):
    @cached_property
    def log(self) -> BinaryIO:
        return open("journal", "ab", buffering=0)

    def task(self, key: str) -> None:
        self.log.write(f"{key}\n".encode())
        os.fsync(self.log)

    def check_task(self, key: str) -> None:
        expect(f"the count of {key}", Path("journal").read_text().split().count(key), 1)


class Lock(Tasks):
    """Locks and unlocks an open file."""

    @cached_property
    def file(self) -> BinaryIO:
        return open("lock", "ab")

    def task(self, key: str) -> None:
        fcntl.lockf(self.file, fcntl.LOCK_EX)
        fcntl.lockf(self.file, fcntl.LOCK_UN)

    def check_task(self, key: str) -> None:
        fcntl.lockf(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)


class HashedCache(Tasks):
    """Misses and then stores an entry, in a cache with 256 subdirectories."""

    def set_up(self) -> None:
        for number in range(256):
            os.mkdir(f"{number:02x}")

    def path(self, key: str) -> str:
        return f"{content(key, 2).decode()}/{key}"

    def task(self, key: str) -> None:
        if not os.path.exists(path := self.path(key)):
            write(f"{path}.tmp", content(key))
            os.rename(f"{path}.tmp", path)

    def check_task(self, key: str) -> None:
        expect_file(self.path(key), key)


class Queue(Tasks):
    """Lists a queue, and claims a random job by renaming it."""

    JOBS = 400

    def set_up(self) -> None:
        self.shell("mkdir new claimed")
        for job in keys("job", self.JOBS):
            write(f"new/{job}", content(job))

    def task(self, key: str) -> None:
        choices = random.Random(key)
        for _ in range(self.JOBS):
            job = choices.choice(sorted(os.listdir("new")))
            # Another worker may have been faster.
            with suppress(FileNotFoundError):
                return os.rename(f"new/{job}", f"claimed/{key} {job}")

    def check(self, name: str, count: int) -> None:
        claims = dict(entry.split() for entry in os.listdir("claimed"))
        jobs = [*claims.values(), *os.listdir("new")]
        expect("the list of jobs", sorted(jobs), sorted(keys("job", self.JOBS)))

        for key in keys(name, count):
            expect_file(f"claimed/{key} {claims[key]}", claims[key])


class Publish(Tasks):
    """Fills tmp/KEY and renames it to done/KEY, while a monitor reads the newest results."""

    count = 200
    # The rest of a task's work, during which monitors can see its directory in tmp.
    WORK_SECONDS = 0.03

    def set_up(self) -> None:
        self.shell("mkdir tmp done")

    def run(self, name: str, count: int) -> None:
        with ThreadPoolExecutor(1) as pool:
            worker = pool.submit(super().run, name, count)
            while not wait([worker], timeout=0.01).done:
                self.read_newest()
        worker.result()

    def task(self, key: str) -> None:
        os.mkdir(f"tmp/{key}")
        write(f"tmp/{key}/result", content(key))
        time.sleep(self.WORK_SECONDS)
        os.rename(f"tmp/{key}", f"done/{key}")

    def read_newest(self) -> None:
        def newest(directory: str) -> list[str]:
            return sorted(os.listdir(directory), key=lambda key: int(key.split(".")[-1]))[-5:]

        for key in newest("tmp"):
            # A result in progress may not exist yet, or be moved at any time.
            with suppress(OSError):
                Path(f"tmp/{key}/result").read_bytes()
        for key in newest("done"):
            with self.surviving_errors():
                self.check_task(key)

    def check_task(self, key: str) -> None:
        expect_file(f"done/{key}/result", key)


class Loader(Tasks):
    """Reads the samples of a data set, and looks for an optional label beside each."""

    count = 100

    def prepare(self, name: str, count: int) -> None:
        for key in keys(name, count):
            write(key, content(key))

    def task(self, key: str) -> None:
        expect_file(key, key)
        expect(f"the existence of {key}.label", os.path.exists(f"{key}.label"), False)


class Stat(Program):
    """Keeps checking a few files for changes, as a server that reloads its modules does."""

    count = 2000
    MODULES = keys("modules/module", 5)

    def set_up(self) -> None:
        os.mkdir("modules")
        for path in self.MODULES:
            write(path, content(path))

    def run(self, name: str, count: int) -> None:
        for path in islice(cycle(self.MODULES), count):
            expect(f"the size of {path}", os.stat(path).st_size, len(content(path)))

    check = run


class Sqlite(Tasks):
    """A service with an open log, which commits a row per task, and reconnects after errors."""

    count = 10

    def __init__(self, journal_mode: str) -> None:
        self.journal_mode = journal_mode
        self.database: sqlite3.Connection | None = None

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect("db", isolation_level=None, timeout=60)

    def set_up(self) -> None:
        with closing(self.connect()) as database:
            database.execute(f"PRAGMA journal_mode = {self.journal_mode}")
            database.execute("CREATE TABLE t (key PRIMARY KEY, value)")

    def task(self, key: str) -> None:
        # Only the first call opens the log.
        logging.basicConfig(filename="logs/service.log")
        logging.warning(key)

        self.database = self.database or self.connect()
        try:
            self.database.execute("INSERT INTO t VALUES (?, ?)", [key, content(key)])
        except sqlite3.Error:
            self.database.close()
            self.database = None
            raise

    def check(self, name: str, count: int) -> None:
        with closing(self.connect()) as database:
            expect("the integrity", database.execute("PRAGMA integrity_check").fetchone(), ("ok",))
            rows = dict(database.execute("SELECT key, value FROM t"))

        for key in keys(name, count):
            expect(f"row {key}", rows.get(key), content(key))


class Checkpoint(Tasks):
    """A trainer with an open log, which saves a synced checkpoint per task."""

    count = 10

    def task(self, key: str) -> None:
        logging.basicConfig(filename="logs/trainer.log")
        logging.warning(key)
        write(f"{key}.tmp", content(key), sync=True)
        os.replace(f"{key}.tmp", key)


class ArrayScan(Program):
    """Sums an array that exceeds the mount's cache, in numpy.memmap's default mode: read-write."""

    count = 1
    warm_up_rounds = 3
    mount_options = "cache=16MiB"
    ITEMS = 6 << 20

    # Libraries are imported where they are used, because every row starts several workers.
    def set_up(self) -> None:
        import numpy

        write("array", numpy.arange(self.ITEMS, dtype="i8").tobytes(), sync=True)

    @cached_property
    def array(self) -> Any:
        import numpy

        return numpy.memmap("array", dtype="i8")

    def run(self, name: str, count: int) -> None:
        expect("the sum", self.array.sum(), self.ITEMS * (self.ITEMS - 1) // 2)

    check = run


class ArrayFill(ArrayScan):
    """Stores a row of a mapped array per task, and flushes it."""

    count = 10
    warm_up_rounds = 0
    ITEMS = 1 << 20
    ROW_ITEMS = 1000

    def row(self, name: str, number: int) -> slice:
        # The names of rounds end with distinct numbers.
        start = (int(name.split("-")[-1]) * self.count + number) * self.ROW_ITEMS
        return slice(start, start + self.ROW_ITEMS)

    def run(self, name: str, count: int) -> None:
        for number in range(count):
            self.array[self.row(name, number)] = -1 - number
            self.array.flush()

    def check(self, name: str, count: int) -> None:
        for number in range(count):
            expect(f"row {number}", set(self.array[self.row(name, number)]), {-1 - number})


class Delta(Tasks):
    """Appends a row per commit to a Delta table."""

    count = 6
    EARLIER_COMMITS = 10

    def set_up(self) -> None:
        for key in keys("earlier", self.EARLIER_COMMITS):
            self.task(key)

    def task(self, key: str) -> None:
        from arro3.core import Array, DataType, Table
        from deltalake import CommitProperties, write_deltalake

        row = Table.from_pydict({"key": Array([key], DataType.string())})
        # A commit is repeated when another writer wins, by default only 15 times.
        patience = CommitProperties(max_commit_retries=100)
        write_deltalake("table", row, mode="append", commit_properties=patience)

    def check(self, name: str, count: int) -> None:
        from deltalake import DeltaTable, QueryBuilder

        query = QueryBuilder().register("t", DeltaTable("table")).execute("SELECT key FROM t")
        found = query.read_all()["key"].to_pylist()
        for key in keys(name, count):
            expect(f"the count of {key}", found.count(key), 1)


COPY = "cp -a $LOCAL/tree $NAME"
UNTAR = "mkdir -p $NAME; tar xf $LOCAL/tree.tar -C $NAME"
OLD_COPY = f"{COPY}; find $NAME -type f -exec truncate --size=1000 {{}} +"
LISTING = "ls -lRn --time-style=+ | grep ^-"

# The branch `old` differs from `new` in every other file.
REPOSITORY = """
    git config --global user.name dfs; git config --global user.email dfs@example.com
    cp -a $LOCAL/tree $LOCAL/repository; cd $LOCAL/repository
    git init -qb new; git add .; git commit -qm new
    git checkout -qb old; sed -i s/0/1/ */*/*[02468]; git commit -qam old; git repack -adq
"""
# Git rereads the files that are from the same second as its index, and their number would vary.
OLD_CHECKOUT = """
    git clone -qb old file://$LOCAL/repository $NAME; cd $NAME
    git ls-files | xargs touch --date=-1hour; git update-index --refresh
"""
CHECKOUT_IS_NEW = "diff -r --exclude=.git $LOCAL/tree $NAME; git -C $NAME fsck"

WHEELS = f"--quiet --no-index --no-deps --target $NAME {sys.prefix}/wheels/*"
# Installers rewrite RECORD.
WHEELS_ARE_INSTALLED = f"""
    for wheel in {sys.prefix}/wheels/*; do unzip -qo $wheel -d $LOCAL/wheels -x '*/RECORD'; done
    (cd $LOCAL/wheels; find . -type f -exec md5sum {{}} +) | (cd $NAME; md5sum --check --quiet)
"""

C_SOURCES = f"""
    mkdir src $LOCAL/objects
    for n in $(seq {C_FILES}); do
        echo "int f$n(void) {{ return $n; }}" >src/$n.c; cc -c src/$n.c -o $LOCAL/objects/$n.o
    done
"""
# The first pass fills the cache, unless another host was faster, and the second uses it.
BUILD = f"""
    mkdir $NAME
    for n in $(seq {C_FILES}) $(seq {C_FILES}); do
        CCACHE_DIR=cache CCACHE_TEMPDIR=$LOCAL ccache cc -c src/$n.c -o $NAME/$n.o
    done
"""

PROGRAMS: dict[str, Program] = {
    "tar": Tool(UNTAR),
    "tar-acl": Tool(UNTAR, set_up_line="setfacl -dm g:100:rwx ."),
    "tar-flat": UnpackHere(),
    "tar-over": Tool(UNTAR, prepare_line=OLD_COPY),
    "cp": Tool(COPY),
    "cp-over": Tool("cp -aT $LOCAL/tree $NAME", prepare_line=OLD_COPY),
    "rsync": Tool("rsync -aX $LOCAL/tree/ $NAME"),
    "unzip": Tool("unzip -q $LOCAL/tree.zip -d $NAME"),
    "sed": Tool(
        "install -Dt $NAME $LOCAL/tree/*/*/*; sed -i s/0/1/ $NAME/*",
        "for file in $LOCAL/tree/*/*/*; do sed s/0/1/ $file | cmp - $NAME/${file##*/}; done",
    ),
    "ls": Tool(
        f"(cd $NAME; {LISTING}) >$LOCAL/$NAME.list",
        f"(cd $LOCAL/tree; {LISTING}) | diff - $LOCAL/$NAME.list",
        prepare_line=COPY,
    ),
    "diff": Tool("diff -r $LOCAL/tree $NAME", prepare_line=COPY),
    "rm": Tool("rm -rf $NAME", "test ! -e $NAME", prepare_line=COPY),
    "git-clone": Tool(
        "git clone -qb new file://$LOCAL/repository $NAME", CHECKOUT_IS_NEW, set_up_line=REPOSITORY
    ),
    "git-checkout": Tool(
        "git -C $NAME checkout -q new",
        CHECKOUT_IS_NEW,
        prepare_line=OLD_CHECKOUT,
        set_up_line=REPOSITORY,
    ),
    "pip": Tool(f"pip install --isolated --no-compile {WHEELS}", WHEELS_ARE_INSTALLED, count=1),
    "uv": Tool(
        f"uv pip install --no-config --offline --cache-dir cache --python python {WHEELS}",
        WHEELS_ARE_INSTALLED,
        count=1,
    ),
    "ccache": Tool(BUILD, "diff -r $LOCAL/objects $NAME", set_up_line=C_SOURCES, count=2 * C_FILES),
    "create": Create(),
    "create-guest": CreateAsGuest(),
    "create-sync": CreateAndSync(),
    "append-sync": AppendAndSync(),
    "rename": WriteAndRename(),
    "mkdir": Mkdir(),
    "unlink": Unlink(),
    "lock": Lock(),
    "hashed-cache": HashedCache(),
    "queue": Queue(),
    "publish": Publish(),
    "loader": Loader(),
    "stat": Stat(),
    "sqlite": Sqlite("DELETE"),
    "sqlite-wal": Sqlite("WAL"),
    "checkpoint": Checkpoint(),
    "array-scan": ArrayScan(),
    "array-fill": ArrayFill(),
    "delta": Delta(),
}
