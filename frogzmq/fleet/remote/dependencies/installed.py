"""The packages in a Python environment, such as the worker's, on top of which dependencies are installed."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cached_property
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from frogzmq.fleet.remote.dependencies.requirements import TORCH_COMPANIONS, Dependency, Requirements

_METADATA_SUFFIXES = (".dist-info", ".egg-info", ".egg-link")


class Origin(NamedTuple):
    """Where a package was installed from. ``url`` is empty for an index."""

    url: str = ""
    is_editable: bool = False


class Package:
    """An installed distribution. Its metadata is read on first use."""

    def __init__(self, name: str, path: Path) -> None:
        self.name = name
        self.path = path

    def __str__(self) -> str:
        return f"{self.name} {self.version}"

    @cached_property
    def _headers(self) -> list[tuple[str, str]]:
        """The fields that matter here. ``importlib.metadata`` would also parse the long description."""
        with suppress(OSError):
            text = (self.path / "METADATA").read_text("utf-8", "replace").partition("\n\n")[0]
            return re.findall(r"(?m)^(Version|Requires-Dist|Provides-Extra): *(.*)$", text)
        egg = PathDistribution(self.path)
        if "Version:" not in (self.read("PKG-INFO") or self.read("")):
            return []
        return [("Version", str(egg.version)), *(("Requires-Dist", line) for line in egg.requires or [])]

    def read(self, name: str) -> str:
        """Return a file of the metadata, or "" if it is missing."""
        try:
            return (self.path / name).read_text("utf-8", "replace")
        except OSError:
            return ""

    @cached_property
    def origin(self) -> Origin:
        if not os.access(f"{self.path}/direct_url.json", os.R_OK):  # every launch asks this of every package
            return Origin()
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            data = json.loads(self.read("direct_url.json"))
            return Origin(str(data["url"]), bool(data.get("dir_info", {}).get("editable")))
        return Origin()

    def top_level_files(self) -> list[str]:
        """Return the names of the package's files and directories in ``site-packages``."""
        return sorted(set(re.findall(r"(?m)^\w[^/\\,\n]*", self.read("RECORD"))))

    def commands(self) -> dict[str, str]:
        """Return the functions of the package's console scripts, by name."""
        with suppress(TypeError, ValueError):  # the metadata may be damaged
            scripts = PathDistribution(self.path).entry_points.select(group="console_scripts")
            return {script.name: script.value for script in scripts if ":" in script.value}
        return {}

    def values(self, key: str) -> list[str]:
        return [value.strip() for name, value in self._headers if name == key]

    @cached_property
    def version(self) -> Version | None:
        """The version, or None if the metadata is damaged. The package then counts as not installed."""
        with suppress(ValueError, IndexError):
            return Version(self.values("Version")[0])
        return None

    @cached_property
    def requirements(self) -> list[Requirement]:
        parsed = []
        for line in self.values("Requires-Dist"):
            with suppress(ValueError):
                parsed.append(Requirement(line))
        return parsed

    def dependencies(self, extra: str = "") -> list[Dependency]:
        """Return the main dependencies on this machine, or those that ``extra`` adds."""
        declared = map(Dependency.of, self.requirements)
        applying = [item for item in declared if item.applies(extra) and not (extra and item.applies())]
        return [item._replace(markers=(), location="") for item in applying]

    def satisfies(self, dependency: Dependency) -> bool:
        if self.version is None or not dependency.is_from_index:
            return False
        return dependency.specifier.contains(self.version, prereleases=True)


class Installed:
    """The packages in a list of ``site-packages`` directories. Earlier directories take precedence."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self.directories = list(directories)
        self.packages: dict[str, Package] = {}
        for directory in directories:
            for entry in _metadata_entries(directory):
                name = canonicalize_name(entry.rpartition(".")[0].partition("-")[0])
                self.packages.setdefault(name, Package(name, directory / entry))

    @classmethod
    def of_this_process(cls) -> Installed:
        directories = dict.fromkeys(Path(entry).absolute() for entry in sys.path if entry)
        return cls([path for path in directories if _is_site_directory(path)])

    def fingerprint(self) -> list[str]:
        """Return values that change if a package is installed, removed or replaced. Reads no file."""
        values = [sys.executable, sys.version, *map(os.fspath, self.directories)]
        for package in self.packages.values():
            with suppress(OSError):
                values.append(f"{package.path.name} {package.path.stat().st_mtime_ns}")
        return values

    def get(self, name: str) -> Package | None:
        package = self.packages.get(name)
        return package if package is not None and package.version is not None else None

    @cached_property
    def protected(self) -> dict[str, Package]:
        """The packages that a job cannot replace: frogzmq, torch, and those built for that torch."""
        names = {"frogzmq"}
        if torch := self.get("torch"):
            names.update(["torch", *TORCH_COMPANIONS], self._pinned_by(torch))
            names.update(name for name, package in self.packages.items() if pins_torch(package))
        return {name: package for name in sorted(names) if (package := self.get(name))}

    def _pinned_by(self, torch: Package) -> set[str]:
        """Return the libraries of torch's build, such as CUDA's. A metapackage's extras may pin them."""
        seen: set[tuple[str, str]] = set()
        pending = torch.dependencies()
        while pending:
            item = pending.pop()
            package = self.get(item.name)
            if package is None or not (item.is_pinned or item.name.startswith(("nvidia-", "cuda-"))):
                continue
            for extra in ("", *item.extras):
                if (item.name, extra) not in seen:
                    seen.add((item.name, extra))
                    pending += package.dependencies(extra)
        return {name for name, _ in seen}

    def satisfies(self, wanted: Requirements, provided: Collection[str]) -> bool:
        """Whether the dependencies, and theirs in turn, are ``provided`` or installed in fitting versions."""
        seen: set[tuple[str, str]] = set()
        pending = list(wanted.dependencies)
        while pending:
            item = pending.pop()
            overrides = [limit for limit in wanted.overrides if limit.name == item.name]
            limits = [limit for limit in overrides if limit.applies()] if overrides else [item]
            if item.name in provided or not limits:
                continue
            package = self.get(item.name)
            if package is None:
                return False
            is_protected = item.name in self.protected
            limits += [limit for limit in wanted.constraints if limit.name == item.name]
            if not is_protected and not all(map(package.satisfies, limits)):
                return False
            extras = item.extras if is_protected else {"", *item.extras}  # "" is the main dependencies
            for extra in extras:
                if (item.name, extra) not in seen:
                    seen.add((item.name, extra))
                    pending += package.dependencies(extra)
        return True


def _metadata_entries(directory: Path) -> list[str]:
    try:
        return sorted(name for name in os.listdir(directory) if name.endswith(_METADATA_SUFFIXES))
    except OSError:
        return []


def _is_site_directory(path: Path) -> bool:
    if path.name in ("site-packages", "dist-packages"):
        return True
    return any(name.endswith(".dist-info") for name in _metadata_entries(path))


def pins_torch(package: Package) -> bool:
    """Whether a package requires one exact version of torch, as compiled extensions do."""
    lines = package.values("Requires-Dist")  # parsing the requirements of every package would be slow
    if not any(re.match(r"torch[\s(]*==", line) for line in lines):
        return False
    return any(item.name == "torch" and item.is_pinned for item in package.dependencies())
