"""Writes a partitioned Parquet table into a new directory, and checks that it has every row.

Usage: spark-submit --master URL events.py DIRECTORY
"""

import sys

from pyspark.sql import SparkSession

ROWS = 120_000


def write(spark: SparkSession, directory: str, tasks: int) -> None:
    events = spark.range(ROWS, numPartitions=tasks).selectExpr("id", "id % 2 AS shard")
    # Without the scheme, a cluster that is configured for HDFS would write there.
    events.write.partitionBy("shard").parquet(f"file://{directory}")


def count(spark: SparkSession, directory: str) -> tuple[int, int]:
    """Returns the number of rows, and of distinct IDs."""
    events = spark.read.parquet(f"file://{directory}")
    rows, distinct = events.selectExpr("count(*)", "count(DISTINCT id)").collect()[0]
    return rows, distinct


def main() -> None:
    if len(sys.argv) != 2 or not sys.argv[1].startswith("/"):
        sys.exit("usage: spark-submit --master URL events.py /ABSOLUTE/DIRECTORY")

    with SparkSession.builder.appName("events").getOrCreate() as spark:
        write(spark, sys.argv[1], tasks=8)
        rows, distinct = count(spark, sys.argv[1])

    print(f"wrote {ROWS} rows, and read {rows} with {distinct} distinct IDs")
    sys.exit(0 if rows == distinct == ROWS else 1)


if __name__ == "__main__":
    main()
