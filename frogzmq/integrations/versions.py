"""Checks that a framework is installed in a version that its integration supports."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from importlib.metadata import PackageNotFoundError, version

from packaging.version import Version

from frogzmq.errors import ConfigError

logger = logging.getLogger(__name__)

# The newest release of each framework that the tests have run with. constraints.txt pins the same ones.
TESTED_VERSIONS = {
    "accelerate": (1, 16),
    "lightning": (2, 6),
    "pytorch-lightning": (2, 6),
    "transformers": (5, 27),
    "trl": (1, 21),
}

_warned: set[str] = set()


def _release(installed: str) -> tuple[int, ...]:
    return Version(installed).release[:2]


def _install_tested(package: str) -> str:
    return "`pip install '{}=={}.{}.*'`".format(package, *TESTED_VERSIONS[package])


def require_version(package: str, minimum: tuple[int, int], extra: str) -> None:
    """Require ``package`` in version ``minimum`` or later, with the same major version.

    A release that is newer than the tested ones gets a warning.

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
    if not minimum <= _release(installed) < (minimum[0] + 1,):
        raise ConfigError(
            f"frogzmq.integrations.{extra} does not support {package} {installed}. It needs {supported}. "
            f"{advice}"
        )
    warn_if_untested(package)


def warn_if_untested(package: str) -> None:
    """Warn once if the installed release of ``package`` is newer than the tested ones."""
    installed = version(package)
    if _release(installed) > TESTED_VERSIONS[package] and package not in _warned:
        _warned.add(package)
        logger.warning(
            "%s %s is newer than the releases that frogzmq was tested with. The integration relies on its "
            "internals, so compare a few steps with a run without frogzmq, upgrade frogzmq, or run %s.",
            package,
            installed,
            _install_tested(package),
        )


def require_attributes(caller: str, package: str, owner: object, names: Iterable[str]) -> None:
    """Require the attributes that an integration replaces, sets or calls. ``owner`` belongs to ``package``.

    Raises:
        ConfigError: If one is missing. Replacing or setting it would then have no effect.
    """
    for name in names:
        if not hasattr(owner, name):
            kind = owner if isinstance(owner, type) else type(owner)
            raise ConfigError(
                f"{caller} does not support {package} {version(package)}, because its {kind.__name__} has no "
                f"{name}. Upgrade frogzmq, or run {_install_tested(package)}."
            )
