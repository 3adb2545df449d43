"""Runs real programs on two builds, and fails if the new one is worse in any row.

A row is PROGRAM/SITUATION. Select rows by patterns, such as rm/made, 'tar/*' or '*/evicted'.
tests/bench/README.md describes the situations, the counts and the verdict.
"""

import argparse
import fnmatch
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import isolated, run
from situations import DFS_ONLY, ROWS
from systems import has_moosefs, has_nfs
from tables import PEERS, TABLE_ROWS, markdown
from verdict import MEASURES, Price, Sample, Verdict, first_problem, judge, parse_prices, figure

HERE = Path(__file__).resolve().parent
TOP = HERE.parents[2]
# A row that seems worse runs up to this often on both builds.
RUNS_MAX = 5
ROW_SECONDS_MAX = 900
OTHER_COLUMNS = ["buffered", "durable", *PEERS]

# The samples of one row, by column.
Columns = dict[str, list[Sample]]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/bench/compare/run", description=__doc__)
    add = parser.add_argument
    add("rows", nargs="*", metavar="PATTERN", help="the rows to run; by default all")
    add("--list", action="store_true", help="only print the names of the rows")
    add("--new", type=Path, metavar="DIR", help="its programs; by default builds this checkout")
    add("--old", type=Path, metavar="DIR", help="its programs; by default builds the last release")
    add("-o", "--options", default="rw", help="mount options for the new programs")
    add("--also", action="append", default=[], choices=OTHER_COLUMNS, help="add a column")
    add("--tables", action="store_true", help="print the manual's tables, instead of comparing")
    add("--runs", type=int, default=1, help="run each row at least this often")
    add("--jobs", type=int, help="the rows that run at once; by default three per CPU")
    add("--json", type=Path, metavar="FILE", help="write all samples there")
    add("--logs", type=Path, metavar="DIR", help="keep the logs of all hosts there")
    add("--modules", type=Path, metavar="DIR", help="under tests/kernels/boot: its modules")
    args = parser.parse_args()

    if args.jobs is None:
        args.jobs = 3 * len(os.sched_getaffinity(0))
    if args.runs < 1 or args.jobs < 1:
        parser.error("--runs and --jobs must be positive")
    if args.tables and args.old:
        parser.error("--tables has no column for --old")
    for directory in filter(None, [args.old, args.new]):
        if not all((directory / name).exists() for name in ["dfs", "dfs-node", "dfs-mount"]):
            parser.error(f"{directory} lacks dfs, dfs-node or dfs-mount")

    known = TABLE_ROWS if args.tables else ROWS
    for pattern in args.rows:
        if not fnmatch.filter(known, pattern):
            parser.error(f"no row matches {pattern}; see --list")
    patterns = args.rows or ["*"]
    args.rows = [row for row in known if any(fnmatch.fnmatch(row, it) for it in patterns)]
    return args


def load_modules(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as root:
        shutil.copytree(directory.resolve(), f"{root}/lib/modules", copy_function=os.symlink)
        run(f"depmod -b {root}")
        run(f"modprobe -d {root} -a bridge tun sch_tbf nfsd nfsv4")


def last_release() -> tuple[str, str]:
    """Its version and its commit."""
    version, _, commit = (TOP / "tests/releases.txt").read_text().splitlines()[-1].split()
    return version, commit


def load_prices() -> list[Price]:
    return parse_prices((HERE / "prices.txt").read_text(), ROWS, last_release()[0])


def build_checkout() -> Path:
    subprocess.run(["cargo", "build", "--locked", "--release", "--bins"], cwd=TOP, check=True)
    return TOP / os.environ.get("CARGO_TARGET_DIR", "target") / "release"


def build_last_release() -> Path:
    command = [str(TOP / "tests/build_release.sh"), last_release()[1], "--release"]
    return Path(subprocess.check_output(command, text=True).strip())


def version_of(programs: Path) -> str:
    return subprocess.check_output([programs / "dfs", "--version"], text=True).split()[1]


class Runner:
    def __init__(self, args: argparse.Namespace, prices: Sequence[Price]) -> None:
        self.args, self.prices = args, prices
        builds = ["new"] if args.tables else ["old", "new"]
        self.columns = builds + [column for column in OTHER_COLUMNS if column in args.also]

    def sample(self, row: str, column: str, number: int) -> Sample:
        programs = self.args.old if column == "old" else self.args.new
        logs = self.args.logs and self.args.logs.absolute() / row / f"{column}-{number}"
        options = {"new": self.args.options, "buffered": "buffered", "durable": "durable"}
        arguments = [str(HERE / "row.py"), row, column, str(programs.absolute())]
        arguments += [options.get(column, "rw"), str(logs or "")]

        # The caller's settings for dfs, git or pip must not reach the programs.
        kept = ["PATH", "PYTHONPATH", "RUST_LOG"]
        environment = {name: os.environ[name] for name in kept if name in os.environ}
        try:
            result = subprocess.run(
                isolated(*arguments, signal="TERM"), env=environment, start_new_session=True,
                capture_output=True, text=True, timeout=ROW_SECONDS_MAX,
            )
        except subprocess.TimeoutExpired:
            return Sample(problem="it timed out")

        if result.returncode:
            return Sample(problem=f"the hosts did not start: {result.stderr[-500:]}")
        return Sample(**json.loads(result.stdout))

    def verdict(self, row: str, results: Columns) -> Verdict:
        prices = [price for price in self.prices if price.row == row]
        verdict = judge(results.get("old", results["new"]), results["new"], prices)

        for column in self.args.also:
            if column in results and (problem := first_problem(results[column])):
                findings = verdict.notes if column in PEERS else verdict.faults
                findings.append(f"{column}: {problem}")
        return verdict

    def run_row(self, row: str) -> Columns:
        needs_dfs = row.split("/")[1] in DFS_ONLY
        results: Columns = {it: [] for it in self.columns if not (needs_dfs and it in PEERS)}

        def run_once(columns: Sequence[str]) -> None:
            # At the same time, so that all columns meet the same load.
            number = len(results["new"])
            with ThreadPoolExecutor(len(columns)) as pool:
                samples = pool.map(lambda column: self.sample(row, column, number), columns)
            for column, sample in zip(columns, samples):
                results[column].append(sample)

        def seems_dearer() -> bool:
            # A wrong result is final, because further runs cannot excuse it.
            has_faults = bool(self.verdict(row, results).faults)
            return has_faults and "old" in results and not first_problem(results["new"])

        while len(results["new"]) < self.args.runs:
            run_once(list(results))
        while seems_dearer() and len(results["new"]) < RUNS_MAX:
            run_once(["old", "new"])
        return results


def print_row(row: str, results: Columns, verdict: Verdict) -> None:
    def cell(measure: str) -> str:
        values = [figure(samples, measure) for samples in results.values()]
        return "".join("-".rjust(8) if value is None else f"{value:8.0f}" for value in values)

    print(f"{row:22}", *map(cell, MEASURES), sep=" |")
    for kind, findings in ("WORSE", verdict.faults), ("note", verdict.notes):
        for finding in findings:
            print(f"    {kind}: {finding.strip()}")
    sys.stdout.flush()


def main() -> None:
    args = parse_arguments()
    if args.list:
        print(*args.rows, sep="\n")
        return

    if args.modules:
        load_modules(args.modules)
    if os.geteuid() != 0 or not all(map(os.path.exists, ["/dev/fuse", "/dev/net/tun"])):
        sys.exit("the comparison needs root, /dev/fuse and /dev/net/tun")
    if "moosefs" in args.also and not has_moosefs():
        sys.exit("MooseFS needs moosefs-master, moosefs-chunkserver and moosefs-client")
    if "nfs" in args.also and not has_nfs():
        sys.exit("NFS needs nfs-kernel-server, and a kernel with nfsd")
    try:
        prices = load_prices()
    except ValueError as error:
        sys.exit(f"prices.txt: {error}")

    args.new = args.new or build_checkout()
    if not args.tables:
        args.old = args.old or build_last_release()
    old_release = args.old and version_of(args.old)
    runner = Runner(args, [price for price in prices if price.release == old_release])

    headings = "".join(f"{column:>8}" for column in runner.columns)
    print(" " * 22, *(f"{measure:>{len(headings)}}" for measure in MEASURES), sep=" |")
    print(" " * 22, *[headings] * len(MEASURES), sep=" |", flush=True)

    began, results, worse = time.monotonic(), {}, []
    pool = ThreadPoolExecutor(args.jobs)
    for row, columns in zip(args.rows, pool.map(runner.run_row, args.rows)):
        results[row], verdict = columns, runner.verdict(row, columns)
        print_row(row, columns, verdict)
        if verdict.faults:
            worse.append(row)

    if args.json:
        args.json.write_text(json.dumps(results, default=vars, indent=1) + "\n")
    if args.tables:
        print(markdown(results))
    seconds = time.monotonic() - began
    print(f"\n{len(worse)} of {len(results)} rows failed, in {seconds:.0f} s.", *worse)
    sys.exit(1 if worse else 0)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        # This signals the running rows, which clean up. A normal exit would wait for all others.
        os._exit(130)
