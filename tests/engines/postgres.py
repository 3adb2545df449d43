"""PostgreSQL commits rows on the victim, and then recovers on the steady worker."""

from pathlib import Path
from random import Random

from machine import Failure, Machine
from rounds import Engine, Outcome, compare_rows

AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
# More than the client can insert before the server vanishes.
INSERTS = 50_000
INSERTS_PER_CHECKPOINT = 150


def program(name: str) -> Path:
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not versions:
        raise Failure("PostgreSQL is not installed in /usr/lib/postgresql")
    return versions[-1].with_name(name)


def administer(machine: Machine, name: str, data: Path, *arguments: str) -> None:
    machine.launch(name, *AS_POSTGRES, program(name), "-D", data, *arguments).finish()


def start_server(machine: Machine, data: Path) -> None:
    administer(machine, "pg_ctl", data, "-t", "180", "-o", f"-h {machine.address} -k ''", "start")


def psql(server: Machine) -> list[str | Path]:
    return [program("psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", server.name, "-U", "postgres"]


def workload() -> str:
    """Commits one row at a time, and prints its ID."""
    statements = ["CREATE TABLE events (id int PRIMARY KEY, padding text);"]
    for row in range(INSERTS):
        statements.append(f"INSERT INTO events VALUES ({row}, repeat('x', 500)) RETURNING id;")
        # Recovery then depends on the table's files, as well as on the write-ahead log.
        if row % INSERTS_PER_CHECKPOINT == 0:
            statements.append("CHECKPOINT;")
    return "\n".join(statements)


class Postgres(Engine):
    def begin(self, victim: Machine, directory: Path, random: Random) -> None:
        administer(victim, "initdb", directory, "--data-checksums", "--auth=trust")
        allow_clients = 'echo "host all all samenet trust" >>"$0" && sync "$0"'
        victim.execute("sh", "-c", allow_clients, directory / "pg_hba.conf")
        start_server(victim, directory)

        script = self.cluster.head.home / "workload.sql"
        script.write_text(workload())
        self.client = self.cluster.head.launch("client", *psql(victim), "-f", script)
        self.client.await_lines(random.randint(20, 600))

    def finish(self, directory: Path) -> Outcome:
        successor = self.cluster.steady
        successor.execute("rm", directory / "postmaster.pid")
        start_server(successor, directory)
        found = self.cluster.head.execute(*psql(successor), "-c", "SELECT id FROM events")

        administer(successor, "pg_ctl", directory, "stop")
        administer(successor, "pg_checksums", directory, "--check")

        # It is still waiting for the victim's reply.
        self.client.kill()
        acknowledged = set(map(int, self.client.lines()))
        return compare_rows(list(map(int, found)), acknowledged, {len(acknowledged)})
