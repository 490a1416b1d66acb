"""Everything that depends on the operating system.

There are two implementations. ``linux`` uses Linux's fastest facilities. ``portable`` uses only what macOS
and Windows offer too; it is slower, but has the same results, recovery and encryption.
``FROGZMQ_PLATFORM=portable`` selects it on Linux.

The rest of frogzmq imports only the modules directly in this package, such as ``polling``.
Where the implementations differ much, such a module selects one from ``linux/`` or ``portable/``.
"""

from __future__ import annotations

import os
import sys

from frogzmq.errors import ConfigError

IS_LINUX = sys.platform == "linux"
"""Whether the system is Linux, whichever implementation is selected."""

_AVAILABLE = ("linux", "portable") if IS_LINUX else ("portable",)
_REQUESTED = os.environ.get("FROGZMQ_PLATFORM", "")
_REQUESTED_NAME = _REQUESTED.strip().lower() or _AVAILABLE[0]

NAME = _REQUESTED_NAME if _REQUESTED_NAME in _AVAILABLE else _AVAILABLE[0]
"""The selected implementation: ``"linux"`` or ``"portable"``."""

PORTABLE = NAME == "portable"


def check_selection() -> None:
    """Raise ``ConfigError`` if FROGZMQ_PLATFORM is invalid.

    Commands, peers and clients call this when they start. Raising during the import would give a traceback.
    """
    if _REQUESTED_NAME != NAME:
        raise ConfigError(
            f"FROGZMQ_PLATFORM is {_REQUESTED!r}, but this system supports only {' or '.join(_AVAILABLE)}. "
            "Correct the variable, or unset it to use the default."
        )
