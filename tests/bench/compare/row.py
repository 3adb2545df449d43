"""Runs one row on one file system, as process 1 of new namespaces, and prints its sample."""

import json
import os
import shutil
import signal
import sys
import traceback
from pathlib import Path

from situations import SITUATIONS
from testbed import Failure, Testbed
from workloads import PROGRAMS


def stop(_number: int, _frame: object) -> None:
    raise Failure("it was interrupted")


def main() -> None:
    row, column, programs, options, logs = sys.argv[1:]
    name, situation = row.split("/")
    signal.signal(signal.SIGTERM, stop)
    # Process 1 has ignored that signal so far. If the caller has exited meanwhile, this fails.
    print(flush=True)

    os.umask(0o022)
    bed = Testbed(name, PROGRAMS[name], SITUATIONS[situation], options)
    try:
        if column == "nfs":
            bed.nfs()
        elif column == "moosefs":
            bed.moosefs()
        else:
            bed.dfs(Path(programs))
    except (Failure, SystemExit) as failure:
        bed.sample.problem = bed.sample.problem or str(failure)
    except Exception:
        bed.sample.problem = traceback.format_exc()

    if logs:
        os.makedirs(logs, exist_ok=True)
        for log in bed.scratch.glob("host*/*log"):
            shutil.copyfile(log, Path(logs, f"{log.parent.name}-{log.name}"))

    try:
        print(json.dumps(vars(bed.sample)), flush=True)
    finally:
        # A normal exit would wait for threads that may never end.
        os._exit(0)


if __name__ == "__main__":
    main()
