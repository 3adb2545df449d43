"""Appends consecutive IDs to a Delta table, or prints all of them."""

import select
import sys

from arro3.core import Array, DataType, Table
from deltalake import DeltaTable, QueryBuilder, write_deltalake


def append(table: str, first_id: int, rows: int) -> None:
    """Continues until standard input ends. Acknowledges an append by printing its first ID."""
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        ids = Array(list(range(first_id, first_id + rows)), DataType.int64())
        write_deltalake(table, Table.from_pydict({"id": ids}), mode="append")
        print(first_id, flush=True)
        first_id += rows


def read(table: str) -> None:
    result = QueryBuilder().register("events", DeltaTable(table)).execute("SELECT id FROM events")
    print(*result.read_all()["id"].to_pylist(), sep="\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["append", table, first_id, rows]:
            append(table, int(first_id), int(rows))
        case ["read", table]:
            read(table)
        case _:
            sys.exit("usage: delta_table.py append TABLE FIRST_ID ROWS | read TABLE")
