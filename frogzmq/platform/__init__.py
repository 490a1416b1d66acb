"""Everything that depends on the operating system.

There are two implementations. ``linux`` uses Linux's fastest facilities. ``portable`` uses only what macOS
and Windows offer too; it is slower, but has the same results, recovery and encryption.
``FROGZMQ_PLATFORM=portable`` selects it on Linux.

The rest of frogzmq imports only the modules directly in this package, such as ``frogzmq.platform.polling``.
Each of them defines an interface and selects its implementation when it is imported.
"""

from __future__ import annotations

import os
import sys

from frogzmq.errors import ConfigError


def _select(requested: str) -> str:
    """Return the name of the implementation to use, given the value of FROGZMQ_PLATFORM."""
    available = ("linux", "portable") if sys.platform == "linux" else ("portable",)
    name = requested.strip().lower() or available[0]
    if name not in available:
        raise ConfigError(
            f"FROGZMQ_PLATFORM is {requested!r}, but this system supports only {' or '.join(available)}. "
            "Correct the variable, or unset it to use the default."
        )
    return name


NAME = _select(os.environ.get("FROGZMQ_PLATFORM", ""))
"""The selected implementation: ``"linux"`` or ``"portable"``."""

PORTABLE = NAME == "portable"
