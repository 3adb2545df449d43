"""Runs a step of the Spark example for each line of standard input, and replies with a line."""

import sys

import events
from pyspark.sql import SparkSession


def main() -> None:
    settings = dict(argument.split("=") for argument in sys.argv[1:])
    spark = SparkSession.builder.config(map=settings).getOrCreate()
    for line in sys.stdin:
        match line.split():
            case ["write", directory, tasks]:
                events.write(spark, directory, int(tasks))
                print(events.ROWS, flush=True)
            case ["count", directory]:
                print(*events.count(spark, directory), flush=True)
            case _:
                sys.exit(f"unknown request: {line}")


if __name__ == "__main__":
    main()
