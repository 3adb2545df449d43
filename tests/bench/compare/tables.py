"""The manual's tables of round trips, as Markdown."""

from collections.abc import Mapping, Sequence

from verdict import Sample, first_problem, figure

# By title, each row and its label.
TABLES = {
    "One host at a time": {
        "tar/alone": "`tar x`",
        "cp/alone": "`cp -a`",
        "rsync/alone": "`rsync -aX`",
        "unzip/alone": "`unzip`",
        "sed/alone": "`install`, then `sed -i`",
        "ls/made": "`ls -lR` on another machine",
        "diff/made": "read there",
        "rm/made": "`rm -rf` there",
        "create-sync/alone": "create and `fsync`",
        "append-sync/alone": "append and `fsync`",
        "rename/turns": "write and rename, machines alternating",
        "lock/turns": "lock and unlock, alternating",
    },
    "Four hosts in one directory": {
        "create/several": "create, write and close",
        "create-guest/several": "the same, not as the directory's owner",
        "rename/several": "write and rename",
        "unlink/several": "remove another machine's file",
        "mkdir/several": "`mkdir`",
        "queue/several": "list a queue, and claim a job by renaming it",
        "hashed-cache/several": "miss and store in a cache with 256 subdirectories",
        "rm/several": "`rm -rf` of another machine's tree",
    },
}
TABLE_ROWS = [row for table in TABLES.values() for row in table]
HEADINGS = {
    "new": "dfs", "buffered": "with `-o buffered`", "durable": "with `-o durable`",
    "nfs": "NFS", "moosefs": "MooseFS",
}
PEERS = "nfs", "moosefs"


def per_operation(samples: Sequence[Sample]) -> float | None:
    trips = figure(samples, "trips")
    if trips is None or first_problem(samples):
        return None

    value = trips / samples[0].operations
    return round(value, 2 if value < 0.1 else 1 if value < 10 else 0)


def cells(columns: Mapping[str, Sequence[Sample]]) -> list[str]:
    """Bold marks where dfs loses to a peer."""
    values = {column: per_operation(samples) for column, samples in columns.items()}
    peers = [value for column in PEERS if (value := values.get(column)) is not None]

    def cell(column: str, value: float | None) -> str:
        if value is None:
            return "fails"

        text = f"{value:.1f}" if 0.1 <= value < 10 else f"{value:g}"
        loses = column not in PEERS and any(value > peer for peer in peers)
        return f"**{text}**" if loses else text

    return [cell(column, value) for column, value in values.items()]


def markdown(results: Mapping[str, Mapping[str, Sequence[Sample]]]) -> str:
    """Takes the samples by row and column. Leaves out the rows that did not run."""
    lines = []
    for title, labels in TABLES.items():
        if not (rows := [row for row in labels if row in results]):
            continue

        headings = ["workload", *(HEADINGS[column] for column in results[rows[0]])]
        body = [[labels[row], *cells(results[row])] for row in rows]
        lines += ["", f"{title}, in round trips per file or operation:", ""]
        lines += (f"| {' | '.join(it)} |" for it in [headings, ["---"] * len(headings), *body])

    return "\n".join(lines)
