"""delta-rs appends to a table from the victim and from the steady worker."""

import time
from pathlib import Path
from random import Random

from machine import JOBS, Machine, Program
from rounds import Engine, Outcome, compare_rows

ROWS_PER_APPEND = 2000
# The victim counts from 0.
STEADY_FIRST_ID = 10**9


def start_writer(machine: Machine, table: Path, first_id: int) -> Program:
    arguments = map(str, [table, first_id, ROWS_PER_APPEND])
    return machine.launch("writer", "python", JOBS / "delta_table.py", "append", *arguments)


def ids_of_append(first_id: int) -> range:
    return range(first_id, first_id + ROWS_PER_APPEND)


class Delta(Engine):
    def begin(self, victim: Machine, directory: Path, random: Random) -> None:
        self.doomed = start_writer(victim, directory, 0)
        self.doomed.await_lines(1)

        # Two writers race for each version, while a lone one gets delegations and can buffer more.
        self.rival = None
        if random.random() < 0.5:
            self.rival = start_writer(self.cluster.steady, directory, STEADY_FIRST_ID)
            self.rival.await_lines(1)

        self.doomed.await_lines(len(self.doomed.lines()) + random.randint(1, 20))
        time.sleep(random.uniform(0, 0.2))

    def finish(self, directory: Path) -> Outcome:
        survivor = self.rival or start_writer(self.cluster.steady, directory, STEADY_FIRST_ID)
        survivor.await_lines(len(survivor.lines()) + 3)
        appends = survivor.finish() + self.doomed.lines()

        acknowledged = {row for first_id in appends for row in ids_of_append(int(first_id))}
        in_flight = set(ids_of_append(len(self.doomed.lines()) * ROWS_PER_APPEND))
        found = self.cluster.head.execute("python", JOBS / "delta_table.py", "read", directory)
        return compare_rows(list(map(int, found)), acknowledged, in_flight)
