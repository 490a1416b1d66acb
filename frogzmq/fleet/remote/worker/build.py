"""The build of frogzmq that a worker was started with.

pip can replace the installed files at any moment, so the worker and its jobs use a private copy of them.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from blake3 import blake3

from frogzmq.base.files import file_version
from frogzmq.base.platform import files

SCAN_INTERVAL_S = 10.0  # how often a worker looks for changes to its installed files


class Build:
    """Notices changes to the directory ``package``. In a source tree, only another protocol is a change."""

    def __init__(self, package: Path) -> None:
        self._package = package
        self._metadata = list(package.parent.glob("frogzmq-*.dist-info"))  # none beside a source tree
        self._protocol = _protocol(package)
        self._digests = _digests(package) if self._metadata else {}
        self._scan_at = 0.0
        self._scanned: dict[Path, bytes] | None = None  # the digests at the latest scan
        self._files_differ = False

    def use_copy(self, root: Path) -> Path | None:
        """Make this process import from a copy in ``root``. Return ``root``, or None for a source tree."""
        if not self._metadata:
            return None
        if _digests(root / "frogzmq") != self._digests:
            incoming = root.with_suffix(".new")
            files.remove_tree(root)
            files.remove_tree(incoming)
            try:
                for source in (self._package, *self._metadata):
                    shutil.copytree(source, incoming / source.name)
                files.replace(incoming, root)
            finally:
                files.remove_tree(incoming)
        _redirect_imports(self._package, root)
        return root

    def has_changed(self, now: float) -> bool:
        """Return whether another build is installed. Call this regularly."""
        if self._metadata and now >= self._scan_at:
            self._scan_at = now + SCAN_INTERVAL_S
            digests = _digests(self._package)
            if digests == self._scanned:  # otherwise pip may be putting the same files back
                self._files_differ = digests != self._digests
            self._scanned = digests
        return self._files_differ or _protocol(self._package) not in (None, self._protocol)


def with_build(env: Mapping[str, str], root: Path | None) -> dict[str, str]:
    """Return an environment in which Python imports frogzmq from the copy in ``root``, if there is one."""
    if root is None:
        return dict(env)
    entries = env["PYTHONPATH"].split(os.pathsep) if env.get("PYTHONPATH") else []
    return {**env, "PYTHONPATH": os.pathsep.join(dict.fromkeys([os.fspath(root), *entries]))}


def _redirect_imports(package: Path, root: Path) -> None:
    """Point the loaded modules at the copy, for later imports and for code that reads its own files."""
    sys.path.insert(0, os.fspath(root))
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "frogzmq" and module.__file__:
            file = root / Path(module.__file__).relative_to(package.parent)
            module.__file__ = os.fspath(file)
            if hasattr(module, "__path__"):
                module.__path__[:] = [os.fspath(file.parent)]


def _digests(package: Path) -> dict[Path, bytes]:
    digests = {}
    for parent, directories, names in os.walk(package):
        directories[:] = [name for name in directories if name != "__pycache__"]
        for path in map(Path(parent).joinpath, names):
            with suppress(OSError):
                digests[path.relative_to(package)] = _digest(path, file_version(path))
    return digests


@lru_cache(maxsize=4096)
def _digest(path: Path, version: object) -> bytes:
    """Hash a file. It is read again only if its ``version`` has changed."""
    return blake3(path.read_bytes()).digest()


def _protocol(package: Path) -> int | None:
    """Read the protocol version from the source code. Return None while that file is being replaced."""
    with suppress(OSError):
        source = (package / "fabric/wire/messages/__init__.py").read_bytes()
        if match := re.search(rb"(?m)^PROTOCOL = (\d+)", source):
            return int(match[1])
    return None
