"""Replacements for the features of Python 3.11 that Python 3.10 lacks."""

from __future__ import annotations

import enum
import sys

if sys.version_info >= (3, 11):
    from enum import StrEnum
    from typing import Self

    import tomllib
else:
    import tomli as tomllib
    from typing_extensions import Self

    class StrEnum(str, enum.Enum):
        """An enum whose members are strings and are formatted as their values."""

        __str__ = str.__str__
        __format__ = str.__format__  # type: ignore[assignment]


__all__ = ["SAFE_PATH", "Self", "StrEnum", "module_command", "tomllib"]

SAFE_PATH = ("-P",) if sys.version_info >= (3, 11) else ()
"""The interpreter flag that keeps the working directory out of ``sys.path``, if this Python has it."""

_RUN_MODULE = (
    "import sys; sys.path[:] = filter(None, sys.path); import runpy; "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


def module_command(module: str) -> list[str]:
    """Return the command for ``python -P -m module``.

    Without ``-P``, a file such as ``random.py`` in the working directory would shadow the real module.
    """
    if sys.version_info >= (3, 11):
        return [sys.executable, "-P", "-m", module]
    else:
        return [sys.executable, "-c", _RUN_MODULE, module]
