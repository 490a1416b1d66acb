"""Checks that a framework is installed in a version that its integration supports."""

from __future__ import annotations

import re
from importlib.metadata import PackageNotFoundError, version

from frogzmq.errors import ConfigError


def require_version(package: str, minimum: tuple[int, int], extra: str) -> None:
    """Require ``package`` in version ``minimum`` or later, with the same major version.

    Raises:
        ModuleNotFoundError: If the package is not installed. ``extra`` names the extra that installs it.
        ConfigError: If its version is not supported.
    """
    supported = f"{package}>={minimum[0]}.{minimum[1]},<{minimum[0] + 1}"
    advice = f"Install it with `pip install '{supported}'`, or install frogzmq with the extra [{extra}]."
    try:
        installed = version(package)
    except PackageNotFoundError:
        raise ModuleNotFoundError(f"frogzmq.integrations.{extra} needs {package}. {advice}") from None
    numbers = tuple(map(int, re.findall(r"\d+", installed)[:2]))
    if not minimum <= numbers < (minimum[0] + 1,):
        raise ConfigError(
            f"frogzmq.integrations.{extra} does not support {package} {installed}. It needs {supported}. "
            f"{advice}"
        )
