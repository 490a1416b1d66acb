"""Runs the commands of ``make platforms``, each with a deadline."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from frogzmq.workbench.lab.sandbox import sandboxed

# These would lead to the user's own peer or job, or to the modules of another Python.
_IGNORED_VARIABLES = ("FROGZMQ_", "TORCHELASTIC_", "PYTHON", "VIRTUAL_ENV", "WINE", "DISPLAY")
EXIT_STOPPED = 130  # of a launcher whose team `frogzmq stop` has ended
Word = str | Path


class JobError(Exception):
    """A job could not be set up, or one of its checks failed."""


def clean_environment() -> dict[str, str]:
    """Return the variables that all processes inherit."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(_IGNORED_VARIABLES)}
    return inherited | {"OMP_NUM_THREADS": "1", "PYTHONNOUSERSITE": "1"}


def isolated(command: Sequence[Word]) -> list[str]:
    """Wrap a command so that it can reach only loopback, and so that all of its processes end with it."""
    # The shell is process 1 of the sandbox. It reaps orphans, which would otherwise appear to be alive.
    shell = ["sh", "-c", '"$@"; exit $?', "init", *map(os.fspath, command)]
    return ["setpriv", "--pdeathsig", "KILL", *sandboxed(shell)]


def run(
    command: Sequence[Word],
    timeout_s: float,
    *,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
    quiet: bool = True,
) -> str:
    """Run a command, and return its output. Unless ``quiet``, the output is shown instead.

    Raises:
        JobError: If the command fails or takes too long.
    """
    words = [os.fspath(word) for word in command]
    name = shlex.join(words[words.index("init") + 1 :] if "init" in words else words)
    try:
        result = subprocess.run(
            words,
            cwd=cwd,
            env=clean_environment() | dict(variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if quiet else None,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise JobError(f"This command did not finish within {timeout_s:g} s: {name}") from None
    if result.returncode:
        last_lines = (result.stdout or "").splitlines()[-30:]
        raise JobError("\n".join([f"This command exited with code {result.returncode}: {name}", *last_lines]))
    return result.stdout or ""
