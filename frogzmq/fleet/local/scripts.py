"""Decides what SCRIPT names: a Python script, an installed command, or something that Python cannot run."""

from __future__ import annotations

import os
import re
import sysconfig
from collections.abc import Sequence
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path

from frogzmq.base.files import MAX_SCRIPT_BYTES, read_limited
from frogzmq.errors import ConfigError

_SHELL_SUFFIXES = frozenset({".sh", ".bash", ".zsh", ".slurm", ".sbatch", ".bat", ".cmd", ".ps1"})
_SHELL_SHEBANG = re.compile(rb"#!.*\b(ba|z|da|k|c|tc|fi)?sh\b")
_COMMAND_NAME = re.compile(r"\w[\w.+-]*")
_PYTHON = re.compile(r"python[\d.]*(\.exe)?")
# Does what a console script does. The installed file is not used, because it may name another interpreter.
_RUN_COMMAND = """\
import os, sys
directory, function = sys.argv[1:3]
del sys.argv[:3]
if sys.path[0] == "":
    sys.path[0] = directory
os.environ["PATH"] = directory + os.pathsep + os.environ.get("PATH", os.defpath)
from pkgutil import resolve_name
sys.exit(resolve_name(function)())
"""


def names_command(root: Path, script: str) -> bool:
    """Return whether the SCRIPT of a remote job in ``root`` stands for a command, rather than for a file."""
    has_script_suffix = Path(script).suffix.lower() in {".py", ".ipynb", *_SHELL_SUFFIXES}
    return bool(_COMMAND_NAME.fullmatch(script)) and not has_script_suffix and not _is_script(root / script)


def find_command(name: str) -> EntryPoint | None:
    """Return the console script of this interpreter that is called ``name``, if there is one."""
    return next(iter(entry_points(group="console_scripts", name=name)), None)


def resolve_command(command: Sequence[str]) -> Sequence[str]:
    """Return the command line that runs ``python SCRIPT ARGS``, where SCRIPT may be an installed command.

    Raises:
        ConfigError: If SCRIPT is neither a script nor a command of this interpreter.
    """
    python, script, *arguments = command
    if script.startswith("-") or _is_script(Path(script)):
        return command
    entry = find_command(script)
    if entry is None:
        refuse_interpreter(script)
        raise ConfigError(
            f"{script} is neither a script in {os.getcwd()} nor a command that is installed for {python}. "
            "Check the name, or install the package that provides the command."
        )
    function = f"{entry.module}:{entry.attr}"
    return [python, "-c", _RUN_COMMAND, sysconfig.get_path("scripts"), function, script, *arguments]


def refuse_interpreter(name: str) -> None:
    """Raise ``ConfigError`` if the user has put ``python`` before the script."""
    if _PYTHON.fullmatch(name):
        raise ConfigError(f"`frogzmq run` starts Python by itself. Leave out `{name}`.")


def _is_script(path: Path) -> bool:
    if os.path.isdir(path):
        return any(path.glob("__main__.*"))
    return os.path.exists(path)


def require_python_script(path: Path, name: str) -> None:
    """Raise ``ConfigError`` if the script, which the user calls ``name``, is not Python, or is too large."""
    suffix = path.suffix.lower()
    is_shell = suffix in _SHELL_SUFFIXES
    if path.is_file():
        start = read_limited(path, "script", MAX_SCRIPT_BYTES)[:200]
        is_shell |= suffix != ".py" and _SHELL_SHEBANG.match(start) is not None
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
