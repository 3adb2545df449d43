"""Shuffles a table through dfs with Dask's distributed scheduler, while the leader is killed.

Install the wheel and `dask[dataframe,distributed]`, then run `python dask_shuffle.py`.
"""

import dask.dataframe
import numpy
import pandas
from distributed import Client, as_completed

import dfs

PARTS, BUCKETS, ROWS = 16, 4, 50_000


def generate(part: int) -> pandas.DataFrame:
    numbers = numpy.random.default_rng(part).integers(10_000, size=(ROWS, 2))
    return pandas.DataFrame(numbers, columns=["key", "value"])


def scatter(part: int) -> None:
    """Splits one part of the table by key."""
    frame = pandas.read_parquet(f"dfs:///input/{part}.parquet")
    for bucket, rows in frame.groupby(frame["key"] % BUCKETS):
        rows.to_parquet(f"dfs:///shuffle/{bucket}/{part}.parquet", index=False)


def gather(bucket: int) -> None:
    """Sums the rows that all workers have written for one bucket."""
    frame = pandas.read_parquet(f"dfs:///shuffle/{bucket}")
    frame.groupby("key").sum().to_parquet(f"dfs:///output/{bucket}.parquet")


def main() -> None:
    # The workers inherit the cluster from the environment, so it starts first.
    with (
        dfs.LocalCluster(memory="768MiB", count=3) as cluster,
        Client(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as pool,
    ):
        for part in range(PARTS):
            generate(part).to_parquet(f"dfs:///input/{part}.parquet")
        leader = next(node["address"] for node in cluster.status()["nodes"] if node["leader"])

        for done, task in enumerate(as_completed(pool.map(scatter, range(PARTS))), 1):
            task.result()
            if done == PARTS // 4:
                cluster.processes[cluster.nodes.split(",").index(leader)].kill()
                print(f"killed the leader after {done} of {PARTS} parts")
        pool.gather(pool.map(gather, range(BUCKETS)))
        result = dask.dataframe.read_parquet("dfs:///output").compute().sort_index()

    expected = pandas.concat(map(generate, range(PARTS))).groupby("key").sum()
    pandas.testing.assert_frame_equal(result, expected)
    print(f"the sums of {PARTS * ROWS:,} rows are correct")


if __name__ == "__main__":
    main()
