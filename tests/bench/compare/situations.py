"""The situations in which programs run, and the rows: which program runs in which situation."""

import itertools
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from testbed import Failure, Job, Round, Testbed
from workloads import Tasks

WRITERS = 4
# The operations of each of several hosts, for programs that consist of tasks.
SHARED_TASKS_MAX = 20
SHORT_ROUNDS = 20
# A mount flushes its changes and reacts to a sync within 2 s. It returns the delegations of closed
# files within 5 s, and all others after 10 to 13 s. Nothing shows when it has done so.
FLUSHED_SECONDS = 2.5
FILES_RETURNED_SECONDS = 6
ALL_RETURNED_SECONDS = 14
# Well above the lease of 4 s, for which a path through a silent host's directory may wait.
GRACE_SECONDS = 10
QUIET_SECONDS = 20
# A race between a change and the kernel's cache may show in only one or two changes of a hundred.
MODE_CHANGES = 400
NAME = "round-0"


def make_tree(job: Job) -> None:
    """Like most working directories, the tree has more in it than the program's output."""
    job.do("shell", "mkdir logs settings; echo 1 >settings/current")
    job.do("set_up")


def start(bed: Testbed, maker: Job, job: Job) -> None:
    """`maker` creates the tree and the input, and `job` gets ready to run."""
    make_tree(maker)
    maker.do("prepare", NAME, bed.program.count)
    job.do("shell", "true")

    if bed.program.warm_up_rounds:
        # Otherwise the caches would last only until the files' delegations are returned.
        time.sleep(FILES_RETURNED_SECONDS)
    for number in range(bed.program.warm_up_rounds):
        job.do("run", f"warm-up-{number}", bed.program.count)


def finish(bed: Testbed, job: Job) -> None:
    bed.measure([(job, NAME, bed.program.count)])


def alone(bed: Testbed) -> None:
    """One host has just made the tree, and no other uses it."""
    job = bed.job()
    start(bed, job, job)
    time.sleep(FLUSHED_SECONDS)
    finish(bed, job)


def made(bed: Testbed) -> None:
    """Another host has made the tree, and has not used it since."""
    maker, job = bed.job(), bed.job()
    start(bed, maker, job)
    time.sleep(ALL_RETURNED_SECONDS)
    finish(bed, job)


def listed(bed: Testbed) -> None:
    """Another host has run `ls -lR` in the tree."""
    job = bed.job()
    start(bed, job, job)
    time.sleep(ALL_RETURNED_SECONDS)
    bed.job().do("shell", "ls -lR")
    time.sleep(FLUSHED_SECONDS)
    finish(bed, job)


def beside(command: str, bed: Testbed) -> None:
    """Another host repeats a command, while the program does its tasks in many short rounds."""
    job, other = bed.job(), bed.job()
    rounds = [(job, f"round-{it}", bed.program.count // SHORT_ROUNDS) for it in range(SHORT_ROUNDS)]

    make_tree(job)
    for _, name, count in rounds:
        other.do("prepare", name, count)
    time.sleep(FILES_RETURNED_SECONDS)
    other.do("shell", command)
    bed.measure(rounds, beside=(other, command))


def start_writers(bed: Testbed, count: int) -> list[Round]:
    """Returns a round for each of several hosts, whose input another of them has made."""
    jobs = [bed.job() for _ in range(WRITERS)]
    rounds = [(job, f"round-{number}", count) for number, job in enumerate(jobs)]

    make_tree(jobs[0])
    for number, (_, name, _) in enumerate(rounds):
        jobs[number - 1].do("prepare", name, count)
    return rounds


def several(bed: Testbed) -> None:
    """Several hosts run the program at once."""
    count = bed.program.count
    if isinstance(bed.program, Tasks):
        count = min(count, SHARED_TASKS_MAX)

    rounds = start_writers(bed, count)
    time.sleep(FILES_RETURNED_SECONDS)
    bed.measure(*([it] for it in rounds))


def racing(bed: Testbed) -> None:
    """The same at full speed and with more tasks, to provoke races."""
    bed.race(start_writers(bed, bed.program.count))


def turns(bed: Testbed) -> None:
    """Two hosts alternate, with one task each."""
    jobs = [bed.job(), bed.job()]
    start(bed, *jobs)
    time.sleep(FILES_RETURNED_SECONDS)
    bed.measure([(jobs[number % 2], f"round-{number}", 1) for number in range(SHARED_TASKS_MAX)])


def neighbor(bed: Testbed) -> None:
    """Like `alone`, but a program on the same host has committed to SQLite in another directory."""
    job = bed.job()
    start(bed, job, job)
    commit = "mkdir ../neighbor; sqlite3 ../neighbor/db 'CREATE TABLE t (x)'"
    bed.job(job.host).do("shell", commit)
    time.sleep(FLUSHED_SECONDS)
    finish(bed, job)


def after_command(command: str, bed: Testbed) -> None:
    job = bed.job()
    start(bed, job, job)
    bed.dfs_command(*command.format(local=bed.scratch).split())
    time.sleep(FILES_RETURNED_SECONDS)
    finish(bed, job)


def evicted(bed: Testbed) -> None:
    """The host is cut off in the middle of its work, is evicted, and comes back."""
    job, count = bed.job(), bed.program.count
    start(bed, job, job)
    job.do("run", "before-1", count)

    bed.network.unplugged.add(job.host)
    interrupted = ThreadPoolExecutor(1).submit(job.attempt, "run", "interrupted-2", count)
    bed.dfs_command("evict", job.host.address)
    bed.network.unplugged.clear()
    interrupted.result()

    # The mount has to report its losses, so another round and a sync may fail.
    job.attempt("run", "recovery-3", count)
    job.attempt("shell", "sync .")
    time.sleep(FILES_RETURNED_SECONDS)
    finish(bed, job)


def returned(bed: Testbed) -> None:
    """The host is cut off beyond its grace period, while another only walks through the tree.

    Nobody needs what it has changed, so it must lose nothing.
    """
    bed.mount_command += ["-o", f"revoke_after={GRACE_SECONDS}s"]
    walker, job, count = bed.job(), bed.job(), bed.program.count
    start(bed, walker, job)
    time.sleep(ALL_RETURNED_SECONDS)
    walker.do("shell", "cat settings/current")
    job.do("run", "before-1", count)

    bed.network.unplugged.add(job.host)
    interrupted = ThreadPoolExecutor(1).submit(job.do, "run", "interrupted-2", count)
    # The lease is still valid, so the leader cannot yet know that the host is gone.
    walker.do("shell", "cat settings/current")
    time.sleep(1.5 * GRACE_SECONDS)
    bed.network.unplugged.clear()
    interrupted.result()

    job.do("shell", "sync .")
    bed.checks += [("before-1", count), ("interrupted-2", count)]
    time.sleep(FILES_RETURNED_SECONDS)
    finish(bed, job)


def settled(bed: Testbed) -> None:
    """Another host has added files to the tree in one burst, long ago."""
    other, job = bed.job(), bed.job()
    start(bed, other, job)
    time.sleep(FILES_RETURNED_SECONDS)
    job.do("run", "before-1", bed.program.count)
    other.do("shell", "for n in $(seq 30); do echo sample >burst.$n; done; sync .")

    # The program keeps its paths in use, so that no state from the burst can simply expire.
    for number in range(QUIET_SECONDS):
        time.sleep(1)
        job.do("run", f"after-{number}", 1)
    finish(bed, job)


def changing_mode(target: str, file: str, bed: Testbed) -> None:
    """Hosts run the program at full speed, while another keeps changing the mode of `target`.

    After each change, a guest opens `file`, on a host that writes and on one that does not.
    """
    owner, writers = bed.job(), [bed.job(), bed.job()]
    guests = [bed.job(writers[0].host), bed.job()]
    make_tree(owner)
    owner.do("shell", f"touch {file}")

    def change_modes() -> None:
        wrong: Counter[str] = Counter()
        for is_allowed in [False, True] * (MODE_CHANGES // 2):
            owner.do("chmod", target, 0o755 if is_allowed else 0o700)
            for guest in guests:
                error = guest.attempt("open_as_guest", file)
                if error and not error.startswith("PermissionError"):
                    raise Failure(f"open_as_guest failed: {error}")
                if bool(error) == is_allowed:
                    wrong["refused" if error else "allowed"] += 1

        if wrong:
            raise Failure(
                f"wrong result: after {MODE_CHANGES} changes of the mode, {wrong['allowed']} opens"
                f" were wrongly allowed, and {wrong['refused']} wrongly refused"
            )

    changes = ThreadPoolExecutor(1).submit(change_modes)
    names = (f"round-{number}" for number in itertools.count())
    while not changes.done():
        bed.race([(job, next(names), bed.program.count) for job in writers])
    changes.result()


SITUATIONS: dict[str, Callable[[Testbed], None]] = {
    "alone": alone,
    "made": made,
    "listed": listed,
    # Another host keeps reading a file below the tree's top,
    "used": partial(beside, "cat settings/current"),
    # keeps examining all of the tree, in which files come and go,
    "watched": partial(beside, "ls -lR || [ $? = 1 ]"),
    # or keeps adding files to its top.
    "growing": partial(beside, "echo sample >$(mktemp -p .)"),
    "several": several,
    "racing": racing,
    "turns": turns,
    "neighbor": neighbor,
    "saved": partial(after_command, "save {local}/saves"),
    "du": partial(after_command, "du /"),
    "evicted": evicted,
    "returned": returned,
    "settled": settled,
    # Another host keeps changing the mode of the directory that the program writes in,
    "chmod-dir": partial(changing_mode, ".", "settings/current"),
    # or of the file that it appends to.
    "chmod-file": partial(changing_mode, "journal", "journal"),
}
# These need the `dfs` command, or a mount option of dfs.
DFS_ONLY = {"saved", "du", "evicted", "returned"}

PAIRS = {
    "tar": "alone made several evicted",
    "tar-flat": "watched",
    "tar-acl": "alone",
    "tar-over": "made",
    "cp": "alone",
    "cp-over": "made",
    "rsync": "alone",
    "unzip": "alone",
    "sed": "alone",
    "ls": "made",
    "diff": "made",
    "rm": "alone made listed several neighbor du",
    "git-clone": "alone",
    "git-checkout": "alone made listed neighbor",
    "pip": "alone made",
    "uv": "several",
    "ccache": "alone made several",
    "create": "alone made listed watched several saved evicted returned chmod-dir",
    "create-guest": "several",
    "create-sync": "alone",
    "append-sync": "alone turns chmod-file",
    "rename": "alone used several racing turns evicted",
    "mkdir": "several",
    "unlink": "several",
    "lock": "turns",
    "hashed-cache": "several",
    "queue": "several racing",
    "publish": "racing",
    "loader": "made growing",
    "stat": "made growing settled",
    "sqlite": "alone turns saved evicted",
    "sqlite-wal": "alone racing turns",
    "checkpoint": "evicted",
    "array-scan": "alone listed saved du",
    "array-fill": "alone several",
    "delta": "alone turns several",
}
ROWS = [f"{program}/{it}" for program, situations in PAIRS.items() for it in situations.split()]
