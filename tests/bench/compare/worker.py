"""Runs the steps of one program in one directory, as a process that lasts from step to step.

Each line of input names a method of the program, and gets a line of output when that has returned.
"""

import json
import os
import sys
import traceback

from workloads import PROGRAMS


def main() -> None:
    program, directory = PROGRAMS[sys.argv[1]], sys.argv[2]
    os.makedirs(directory, exist_ok=True)
    os.chdir(directory)

    for line in sys.stdin:
        step, *arguments = json.loads(line)
        program.failed_calls, error = 0, ""
        try:
            getattr(program, step)(*arguments)
        except Exception as exception:
            traceback.print_exc()
            error = f"{type(exception).__name__}: {exception}"

        print(json.dumps({"failed_calls": program.failed_calls, "error": error}), flush=True)


if __name__ == "__main__":
    main()
