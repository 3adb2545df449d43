"""The build backend for pip and uv. It adds the programs, because maturin builds only one crate.

The wheel suits only this machine. With MATURIN_PEP517_ARGS="--profile dev", it builds faster.
"""

import argparse
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import maturin

ROOT = Path(__file__).resolve().parents[3]
DATA = ROOT / "target/wheel/data"  # As in pyproject.toml.
Settings = dict[str, Any] | None


def _stage_programs(settings: Settings) -> Settings:
    """Returns the settings with which maturin reuses this build."""
    if not shutil.which("cargo"):
        raise SystemExit("building dfs needs Rust (https://rustup.rs), a C compiler and make")
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--profile", default="release")
    known, others = parser.parse_known_args(maturin.get_maturin_pep517_args(settings))
    profile = f"--profile={known.profile}"
    command = ["cargo", "build", "--locked", "--bins", "--message-format=json-render-diagnostics"]
    messages = subprocess.check_output([*command, profile], cwd=ROOT).splitlines()
    shutil.rmtree(DATA, ignore_errors=True)
    for directory in ("scripts", "data/share/doc/dfs"):
        (DATA / directory).mkdir(parents=True)
    for message in messages:
        if program := json.loads(message).get("executable"):
            shutil.copy(program, DATA / "scripts")
    shutil.copy(ROOT / "LICENSE", DATA / "data/share/doc/dfs")
    return {"maturin.build-args": [profile, "--features=shared-build", *others]}


def build_wheel(
    wheel_directory: str, config_settings: Settings = None, metadata_directory: str | None = None
) -> str:
    return str(maturin.build_wheel(wheel_directory, _stage_programs(config_settings)))


def build_sdist(sdist_directory: str, config_settings: Settings = None) -> str:
    raise SystemExit("dfs has no source distribution; build a wheel from the whole repository")
