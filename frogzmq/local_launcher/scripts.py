"""Recognizes scripts that Python cannot run."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from frogzmq.errors import ConfigError

_SHELL_SUFFIXES = frozenset({".sh", ".bash", ".zsh", ".slurm", ".sbatch", ".bat", ".cmd", ".ps1"})
_SHELL_SHEBANG = re.compile(rb"#!.*\b(ba|z|da|k|c|tc|fi)?sh\b")


def require_python_script(path: Path, name: str) -> None:
    """Raise ``ConfigError`` if the script, which the user calls ``name``, is a shell script or a notebook."""
    suffix = path.suffix.lower()
    is_shell = suffix in _SHELL_SUFFIXES
    if suffix != ".py" and path.is_file():
        with suppress(OSError), path.open("rb") as file:
            is_shell |= _SHELL_SHEBANG.match(file.readline(200)) is not None
    if is_shell:
        raise ConfigError(
            f"{name} is a shell script, but `frogzmq run` starts SCRIPT with Python. Name the Python script "
            "that it runs, followed by that script's arguments."
        )
    if suffix == ".ipynb":
        raise ConfigError(
            f"{name} is a notebook, but `frogzmq run` starts SCRIPT with Python. Convert it with `jupyter "
            "nbconvert --to script`."
        )
