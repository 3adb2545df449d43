"""One round: a worker vanishes during a job, while bystanders run on the healthy machines."""

import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from random import Random

from cluster import PARENT, Cluster
from machine import JOBS, Machine

PAUSE_SECONDS_MAX = 10
# A bystander may block only after an election and a lease, and must then still exceed its limit.
EVICT_AFTER_SECONDS = 25


@dataclass
class Outcome:
    is_correct: bool
    text: str


class Engine(ABC):
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    @abstractmethod
    def begin(self, victim: Machine, directory: Path, random: Random) -> None:
        """Starts a job in a new directory, and returns when the victim should vanish."""

    @abstractmethod
    def finish(self, directory: Path) -> Outcome:
        """Completes the job without the victim, and checks its rows."""


class Bystanders:
    """Unrelated jobs, which have used their own directories once, and are idle until resumed."""

    def __init__(self, machines: list[Machine]) -> None:
        self.programs = [
            machine.launch("bystander", "python", JOBS / "bystander.py", PARENT / machine.name)
            for machine in machines
        ]
        for program in self.programs:
            program.await_lines(1)

    def resume(self) -> None:
        for program in self.programs:
            program.send("resume")

    def finish(self) -> Outcome:
        pause = max(float(program.finish()[-1]) for program in self.programs)
        return Outcome(pause < PAUSE_SECONDS_MAX, f"bystanders paused for up to {pause:.1f} s")


class Round:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        # Remainders, so that any five consecutive seeds have each of these, and its opposite.
        self.writes_parent = seed % 2 == 0
        self.takes_leader = seed % 3 == 0
        self.evicts = seed % 5 != 0

    def __str__(self) -> str:
        victim = "the leader's host" if self.takes_leader else "a worker"
        activity = " while writing to the shared parent" if self.writes_parent else ""
        return f"{victim} vanishes{activity}, and is {'evicted' if self.evicts else 'waited out'}"

    def play(self, cluster: Cluster, engine: Engine) -> list[Outcome]:
        cluster.heal()
        victim = cluster.leader() if self.takes_leader else cluster.add_machine()
        cluster.mount(victim)

        bystanders = Bystanders([cluster.head, cluster.steady])
        if self.writes_parent:
            script = 'while date >"$0.new" && mv "$0.new" "$0"; do echo; sleep 2; done'
            victim.launch("heartbeat", "sh", "-c", script, PARENT / victim.name).await_lines(1)
        else:
            bystanders.resume()

        directory = PARENT / f"seed-{self.seed}"
        survivors = {it for it, host in cluster.sessions().items() if host != victim.name}
        engine.begin(victim, directory, Random(self.seed))
        cluster.remove(victim)
        vanished = time.monotonic()
        # Only now, because their calls would have recalled the victim's delegation of the parent.
        if self.writes_parent:
            bystanders.resume()

        with ThreadPoolExecutor() as pool:
            operator = pool.submit(self.react, cluster, victim, survivors)
            job = engine.finish(directory)
            job.text += f", {time.monotonic() - vanished:.0f} s after {victim.name} vanished"
            eviction = operator.result()

        paused = bystanders.finish()
        cluster.head.execute("rm", "-r", directory)
        return [job, paused, *eviction]

    def react(self, cluster: Cluster, victim: Machine, survivors: set[str]) -> list[Outcome]:
        """Acts as the operator. The delay also keeps the bystanders running after a quick job."""
        time.sleep(EVICT_AFTER_SECONDS)
        if not self.evicts:
            return []

        result = cluster.dfs("evict", victim.name)
        # The command also fails if the session has already ended.
        is_gone = result.returncode == 0 or cluster.sessions().keys() <= survivors
        return [Outcome(is_gone, (result.stdout + result.stderr).strip())]


def compare_rows(found: list[int], acknowledged: set[int], in_flight: set[int]) -> Outcome:
    """The one transaction that was in flight may be present, but only as a whole."""
    distinct = set(found)
    extra = distinct - acknowledged
    faults = {
        "missing": len(acknowledged - distinct),
        "duplicated": len(found) - len(distinct),
        "unexpected": 0 if extra == in_flight else len(extra),
    }

    details = "".join(f", {count} {fault}" for fault, count in faults.items() if count)
    return Outcome(not details, f"{len(found)} rows for {len(acknowledged)} acknowledged{details}")
