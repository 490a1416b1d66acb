"""Runs ``frogzmq`` commands against a runtime directory, in this process or inside a network namespace."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from support.peers.processes import ROOT


def frogzmq(
    runtime_dir: Path,
    *arguments: str,
    on: Callable[[Sequence[str]], list[str]] | None = None,
    code: int = 0,
    timeout_s: float = 60.0,
) -> str:
    """Run ``frogzmq`` with ``arguments``, check that it exits with ``code``, and return its output.

    The output includes stderr if ``code`` is not 0. By default the command runs in this process, which is
    faster. If ``on`` is given, it runs as a subprocess, and ``on`` wraps its command line, for example to
    enter a namespace.
    """
    env = {"FROGZMQ_RUNTIME_DIR": os.fspath(runtime_dir), "COLUMNS": "200"}
    if on is None:
        from typer.testing import CliRunner

        from frogzmq.cli.main import app

        result = CliRunner().invoke(app, list(arguments), env=env, catch_exceptions=False)
        exit_code = result.exit_code
        out = result.stdout
        err = result.stderr
    else:
        command = [sys.executable, "-m", "frogzmq", *arguments]
        inherited_env = {name: value for name, value in os.environ.items() if not name.startswith("FROGZMQ_")}
        process = subprocess.run(
            on(command),
            env=inherited_env | env | {"PYTHONPATH": os.fspath(ROOT)},
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        exit_code = process.returncode
        out = process.stdout
        err = process.stderr
    assert exit_code == code, f"{arguments} exited with code {exit_code}\n{out}\n{err}"
    return out + err if code else out
