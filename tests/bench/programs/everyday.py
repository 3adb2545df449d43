"""Runs everyday commands as an ordinary user, after a pause, on dfs and on a FUSE passthrough.

Root mounts both, and the commands run as `nobody`, who owns the files but not the mount's root. The
files are copied in through an earlier mount, and one unreported round warms the caches. Each round
then begins with a pause, in which the kernel's cached names and attributes expire. Every row has
its own files, so one pause serves them all.

- import: `import sympy`, from its bytecode.
- build: `make` of 49 C files, 48 of which include 100 of the project's headers; one job per CPU,
  and at least two.
- git-status: `git status` of about 2,100 Python sources, with one modified, one deleted and one
  untracked.
- grep: `grep -rn` in the same sources.
- safetensors: `safetensors.numpy.load_file` of a generated model of 256 MiB.

Times include starting the program. The interpreter, the compiler and NumPy are not on the measured
file system. Each command's output must match that on tmpfs; for `build`, that of the built program.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import numpy  # type: ignore[import, unused-ignore]
import safetensors.numpy  # type: ignore[import, unused-ignore]
from harness import (
    ENVIRONMENT,
    TOOLS,
    Cluster,
    Passthrough,
    Results,
    Target,
    check,
    measure,
    new_directory,
    parse_options,
    rotated,
    run,
    step,
)

NOBODY = 65534
PACKAGES = TOOLS / "packages"

IMPORT = """
import os, sympy
assert sympy.__file__.startswith(os.getcwd())
print(sympy.Rational(1, 3) + sympy.Rational(1, 6))
"""
# One word of each page is enough to notice misplaced data, and adds little to the time.
LOAD_MODEL = """
import safetensors.numpy
for name, tensor in safetensors.numpy.load_file("model.safetensors").items():
    print(name, tensor.shape, tensor.view("u4").ravel()[::1024].sum())
"""
MAKEFILE = """
program: $(patsubst %.c,%.o,$(wildcard src/*.c))
\t$(CC) $^ -o $@
CPPFLAGS = -Iinclude
"""


def as_user(command: list[str], directory: Path) -> list[str]:
    """Returns the lines of the output, sorted because listings have no defined order."""
    # Python puts the working directory first, so the import row does not use these packages.
    environment = ENVIRONMENT | {"PYTHONPATH": str(PACKAGES), "OPENBLAS_NUM_THREADS": "1"}
    output = subprocess.check_output(
        command, cwd=directory, env=environment, user=NOBODY, group=NOBODY, extra_groups=[]
    )
    return sorted(output.decode().splitlines())


def write_packages(directory: Path) -> None:
    for name in "sympy", "mpmath":
        shutil.copytree(PACKAGES / name, directory / name)
    # Does nothing if pip's bytecode is valid, but the row must not measure the compiler.
    run([sys.executable, "-m", "compileall", "-q", directory])


def write_project(directory: Path) -> None:
    sources, headers = range(48), range(100)
    (directory / "include").mkdir()
    (directory / "src").mkdir()
    for number in headers:
        declarations = "".join(f"int unused_{number}_{it}(int, char *);\n" for it in range(50))
        text = f"#ifndef VALUE_{number}\n#define VALUE_{number} {number}\n{declarations}#endif\n"
        (directory / f"include/{number}.h").write_text(text)
    includes = "".join(f"#include <{number}.h>\n" for number in headers)
    total = " + ".join(f"VALUE_{number}" for number in headers)
    for number in sources:
        text = f"{includes}int f{number}(void) {{ return {number} * ({total}); }}\n"
        (directory / f"src/{number}.c").write_text(text)
    calls = "".join(f'int f{it}(void); printf("%d\\n", f{it}());\n' for it in sources)
    (directory / "src/main.c").write_text(f"#include <stdio.h>\nint main(void) {{\n{calls}}}\n")
    (directory / "Makefile").write_text(MAKEFILE)


def write_sources(directory: Path) -> None:
    for source in PACKAGES.rglob("*.py"):
        copy = directory / source.relative_to(PACKAGES)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)


def write_repository(directory: Path) -> None:
    write_sources(directory)
    git = ["git", "-C", str(directory), "-c", "user.name=dfs", "-c", "user.email=dfs@example.com"]
    for arguments in "init -q", "add .", "commit -qm sources", "repack -adq":
        run([*git, *arguments.split()])
    (directory / "sympy/abc.py").write_text("modified\n")
    (directory / "sympy/untracked.py").touch()
    (directory / "mpmath/usertools.py").unlink()


def write_model(directory: Path) -> None:
    random = numpy.random.default_rng(0)
    tensors = {f"layer{it}": random.random((1024, 2048), dtype="f4") for it in range(32)}
    safetensors.numpy.save_file(tensors, directory / "model.safetensors")


@dataclass
class Row:
    write: Callable[[Path], None]
    command: list[str]
    # Runs after the measurement, and adds to the output that is checked.
    finish: list[str] = field(default_factory=lambda: ["true"])


ROWS = {
    "import": Row(write_packages, [sys.executable, "-B", "-c", IMPORT]),
    "build": Row(
        write_project,
        ["make", "-s", f"-j{max(2, len(os.sched_getaffinity(0)))}"],
        ["sh", "-c", "./program && rm program src/*.o"],
    ),
    "git-status": Row(write_repository, ["git", "status", "--porcelain"]),
    "grep": Row(write_sources, ["grep", "-rn", "DeprecationWarning", "."]),
    "safetensors": Row(write_model, [sys.executable, "-B", "-c", LOAD_MODEL]),
}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="programs.sh",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--baseline", type=Path, required=True, help="a FUSE passthrough, as for dfs-bench compare")
    add("--pause", type=float, default=6, help="idle seconds before each round")
    add("--cold", action="store_true", help="use fresh mounts in each round")
    options = parse_options(parser, ROWS)
    rows = {name: ROWS[name] for name in options.only}
    targets: list[Target] = [
        Cluster("dfs", options.bin, options.mount_options),
        Passthrough(options.baseline),
    ]
    if options.other:
        targets.append(Cluster("other", options.other))

    originals, expected = new_directory(), {}
    for name, row in rows.items():
        with step(f"preparing {name}"):
            directory = originals / name
            directory.mkdir()
            row.write(directory)
            run(["chown", "-R", f"{NOBODY}:{NOBODY}", directory])
            expected[name] = as_user(row.command, directory) + as_user(row.finish, directory)
            check(bool(expected[name]), f"{name} has no output to check")
    for target in targets:
        with step(f"copying to {target.name}"):
            run(["cp", "-a", *originals.iterdir(), target.mount()])
            target.unmount()
    shutil.rmtree(originals)

    roots = {target: target.mount() for target in targets}
    results = Results()
    # Round 0 is not reported. It fills the caches, and lets git index the copied files.
    for turn in range(options.rounds + 1):
        if turn and options.cold:
            for target in targets:
                target.unmount()
                roots[target] = target.mount()
        # Each row has its own files, so one pause serves all rows and targets.
        time.sleep(options.pause if turn else 0)
        for name, row in rows.items():
            for target in rotated(targets, turn):
                with step(f"round {turn}: {name} on {target.name}"):
                    directory = roots[target] / name
                    with measure(target) as sample:
                        output = as_user(row.command, directory)
                    output += as_user(row.finish, directory)
                    check(output == expected[name], f"{name} has wrong output on {target.name}")
                if turn:
                    results.add(name, target, sample)
    for target in targets:
        target.unmount()
        target.close()
    results.report(options.json)


if __name__ == "__main__":
    main()
