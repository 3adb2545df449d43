"""Standalone Spark writes a table. Its master, driver and steady worker serve all rounds."""

import sys
import time
from pathlib import Path
from random import Random

from cluster import PARENT, Cluster
from machine import JOBS, TOP, Failure, Machine, Program
from rounds import Engine, Outcome

EXAMPLE = TOP / "examples/spark/events.py"
CLASS_ARCHIVE = Path(sys.prefix) / "spark.jsa"
TASKS = 24

# Each round starts two JVMs, so their startup takes most of the CPU time.
JAVA_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xlog:disable"
SETTINGS = ["spark.ui.enabled=false", "spark.sql.shuffle.partitions=1"]
# With the default of 60 s, a round would wait for Spark long after the eviction.
DAEMON_OPTIONS = "-Dspark.worker.timeout=15 -Dspark.master.rest.enabled=false"


def launch(machine: Machine, name: str, *command: str | Path) -> Program:
    options = f"{JAVA_OPTIONS} -Djava.io.tmpdir={machine.home}"
    if CLASS_ARCHIVE.exists():
        options += f" -XX:SharedArchiveFile={CLASS_ARCHIVE}"

    return machine.launch(
        name, *command,
        JAVA_TOOL_OPTIONS=options,
        PYTHONPATH=str(EXAMPLE.parent),
        PYTHONDONTWRITEBYTECODE="1",
        SPARK_DAEMON_JAVA_OPTS=DAEMON_OPTIONS,
    )


class Standalone:
    """Spark's own cluster manager."""

    def __init__(self, cluster: Cluster) -> None:
        self.head = cluster.head
        self.url = f"spark://{self.head.name}:7077"
        if not CLASS_ARCHIVE.exists():
            self.archive_classes()

        master = launch(self.head, "master", "spark-class", "org.apache.spark.deploy.master.Master")
        master.run_until("Spark's master", lambda: "ALIVE" in master.errors.read_text())
        self.add_worker(cluster.steady)

    def archive_classes(self) -> None:
        """Prepares class data sharing. A local job loads the classes of driver and executor."""
        partial = CLASS_ARCHIVE.with_suffix(".partial")
        options = ["--master=local", f"--driver-java-options=-XX:ArchiveClassesAtExit={partial}"]
        launch(self.head, "archive", "spark-submit", *options, EXAMPLE, PARENT / "local").finish()
        partial.rename(CLASS_ARCHIVE)

    def add_worker(self, machine: Machine) -> None:
        launch(
            machine, "worker", "spark-class", "org.apache.spark.deploy.worker.Worker",
            "--cores", "1", "--memory", "1g", "--work-dir", machine.logs / machine.name, self.url,
        )


def run_example(cluster: Cluster) -> str:
    submit = ["spark-submit", "--master", Standalone(cluster).url]
    return launch(cluster.head, "example", *submit, EXAMPLE, PARENT / "events").finish()[-1]


def count_in_executor_log(machine: Machine, text: str) -> int:
    logs = (machine.logs / machine.name).glob("*/*/stderr")
    return sum(log.read_bytes().count(text.encode()) for log in logs)


class Spark(Engine):
    committer_version = 1
    settings = SETTINGS

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.standalone = Standalone(cluster)
        settings = [f"spark.master={self.standalone.url}", *self.settings]
        self.driver = launch(cluster.head, "driver", "python", JOBS / "spark_driver.py", *settings)
        self.requests = 0

    def request(self, line: str) -> None:
        self.driver.send(line)
        self.requests += 1

    def reply(self) -> str:
        self.driver.await_lines(self.requests)
        return self.driver.lines()[-1]

    def await_log(self, machine: Machine, text: str, count: int = 1) -> None:
        what = f"'{text}' on {machine.name}"
        self.driver.run_until(what, lambda: count_in_executor_log(machine, text) >= count)

    def begin(self, victim: Machine, directory: Path, random: Random) -> None:
        self.standalone.add_worker(victim)
        for machine in self.cluster.steady, victim:
            self.await_log(machine, "Starting executor with user classpath")

        # Otherwise the steady executor would finish the job while the new one loads its classes.
        self.request(f"write {directory}/warm-up 4")
        self.reply()

        tasks = count_in_executor_log(victim, "Finished task") + random.randint(1, 4)
        self.request(f"write {directory}/table {TASKS}")
        self.await_log(victim, f"Committer Algorithm version is {self.committer_version}")
        self.await_log(victim, "Finished task", tasks)
        # Short delays are favored, because a mount buffers the finished task for only a second.
        time.sleep(0.6 * random.random() ** 2)
        if len(self.driver.lines()) == self.requests:
            raise Failure("the job ended before the worker could vanish")

    def finish(self, directory: Path) -> Outcome:
        written = int(self.reply())
        self.request(f"count {directory}/table")
        rows, distinct = map(int, self.reply().split())

        text = f"the job succeeded with {rows} of {written} rows ({distinct} distinct)"
        return Outcome(rows == distinct == written, text)


class SparkV2(Spark):
    """This committer renames each file of a task, instead of its directory."""

    committer_version = 2
    settings = [*SETTINGS, "spark.hadoop.mapreduce.fileoutputcommitter.algorithm.version=2"]
