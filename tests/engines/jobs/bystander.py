"""Publishes a file in the directory argv[1], and prints each new longest time for that.

After the first file, it waits for a line of input. It then continues until the input ends.
"""

import os
import select
import sys
import time
from pathlib import Path


def publish(directory: Path, text: str) -> None:
    """Uses absolute paths, so that every call passes through the shared parent."""
    with open(directory / "draft", "w") as draft:
        print(text, end="", file=draft, flush=True)
        os.fsync(draft)
    os.rename(directory / "draft", directory / "result")

    assert os.listdir(directory) == ["result"]
    assert (directory / "result").read_text() == text


def main() -> None:
    directory = Path(sys.argv[1])
    directory.mkdir(exist_ok=True)

    publish(directory, "first")
    print("ready", flush=True)
    input()

    longest = 0.0
    while not select.select([sys.stdin], [], [], 0.25)[0]:
        began = time.monotonic()
        publish(directory, f"{began}\n" * 1000)
        pause = time.monotonic() - began
        if pause > longest:
            longest = pause
            print(longest, flush=True)


if __name__ == "__main__":
    main()
