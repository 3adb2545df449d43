"""Runs each scenario on a cluster of its own, and reports its rounds."""

import argparse
import os
import shlex
import shutil
import sys
from dataclasses import dataclass

from cluster import BIN, Cluster
from delta import Delta
from hosts import rerun_isolated
from machine import MACHINES_MAX, TOP, Failure
from postgres import Postgres
from rounds import Engine, Round
from spark import Spark, SparkV2, run_example

# A cluster starts with five machines, and each round uses up another.
ROUNDS_MAX = MACHINES_MAX - 5


@dataclass
class Scenario:
    engine: type[Engine]
    rounds: int


SCENARIOS = {
    "spark": Scenario(Spark, 10),
    "spark-v2": Scenario(SparkV2, 5),
    "delta": Scenario(Delta, 5),
    "postgres": Scenario(Postgres, 5),
}
NAMES = ["example", *SCENARIOS]


def choose_seeds(scenario: Scenario) -> range:
    if seed := os.environ.get("DFS_SEED"):
        return range(int(seed), int(seed) + 1)

    first = int(os.environ.get("DFS_SEEDS_FROM", 1))
    count = int(os.environ.get("DFS_SEEDS", scenario.rounds))
    if not 1 <= count <= ROUNDS_MAX:
        raise Failure(f"DFS_SEEDS must be from 1 to {ROUNDS_MAX}")
    return range(first, first + count)


def play_rounds(name: str, cluster: Cluster) -> None:
    scenario = SCENARIOS[name]
    seeds = choose_seeds(scenario)
    engine = scenario.engine(cluster)
    command = f"tests/engines/run {name}"
    if cluster.mount_options:
        command += f" -o {shlex.quote(cluster.mount_options)}"

    passed = []
    for seed in seeds:
        print(f"{name}, seed {seed}: {Round(seed)}", flush=True)
        try:
            outcomes = Round(seed).play(cluster, engine)
            for outcome in outcomes:
                print(f"    {'ok' if outcome.is_correct else 'FAILED'}: {outcome.text}")
            if all(outcome.is_correct for outcome in outcomes):
                passed.append(seed)
        finally:
            if seed not in passed:
                print(f"    to repeat it: DFS_SEED={seed} {command}")

    summary = f"{len(passed)} of {len(seeds)} rounds passed"
    if len(passed) < len(seeds):
        raise Failure(summary)
    print(f"{name}: {summary}")


def run_scenario(name: str, mount_options: str) -> None:
    logs = TOP / "target/engines/logs" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)

    cluster = Cluster(logs, mount_options)
    try:
        cluster.start()
        if name in SCENARIOS:
            play_rounds(name, cluster)
        else:
            print(f"{name}: {run_example(cluster)}")
    except Failure as failure:
        print(f"{name} FAILED: {failure}\nits logs are in {logs}")
        sys.exit(1)
    finally:
        cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/engines/run", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join(NAMES))
    parser.add_argument("-o", dest="options", default="", help="mount options")
    parser.add_argument("--isolated", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(NAMES):
        parser.error(f"there is no scenario {min(unknown)}; choose from {', '.join(NAMES)}")
    if not all((BIN / program).exists() for program in ("dfs", "dfs-node", "dfs-mount")):
        parser.error(f"the programs are not in {BIN}: run `cargo build`, or set DFS_BIN")

    if arguments.isolated:
        run_scenario(arguments.isolated, arguments.options)
        return

    failed = []
    for name in arguments.names or NAMES:
        try:
            rerun_isolated(f"--isolated={name}")
        except SystemExit:
            failed.append(name)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
