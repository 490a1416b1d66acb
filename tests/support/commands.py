"""Runs frogzmq commands for a peer's folder, on this machine or inside a namespace."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from support.fleet import ROOT


def frogzmq(
    folder: Path,
    *arguments: str,
    on: Callable[[Sequence[str]], list[str]] | None = None,
    code: int = 0,
    timeout_s: float = 60.0,
) -> str:
    """What ``frogzmq arguments`` prints (errors too, where it is to end with another ``code``).

    It runs in this process, which saves its start, unless ``on`` says where to run it as one of its own.
    """
    env = {"FROGZMQ_RUNTIME_DIR": os.fspath(folder), "COLUMNS": "200"}
    if on is None:
        from typer.testing import CliRunner

        from frogzmq.cli.main import app

        result = CliRunner().invoke(app, list(arguments), env=env, catch_exceptions=False)
        ended = result.exit_code
        out = result.stdout
        err = result.stderr
    else:
        command = [sys.executable, "-m", "frogzmq", *arguments]
        clean = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        done = subprocess.run(
            on(command),
            env=clean | env | {"PYTHONPATH": os.fspath(ROOT)},
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        ended = done.returncode
        out = done.stdout
        err = done.stderr
    assert ended == code, f"{arguments} ended with {ended}\n{out}\n{err}"
    return out + err if code else out
