"""The packages in the worker's own environment, on top of which a job's dependencies are installed."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from importlib.metadata import PathDistribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from frogzmq.remote.requirements import Dependency

_METADATA_SUFFIXES = (".dist-info", ".egg-info")
TORCH_COMPANIONS = ("torchvision", "torchaudio", "torchcodec", "xformers", "flash-attn", "triton")


class Package:
    """An installed distribution. Its metadata is read on first use."""

    def __init__(self, name: str, path: Path) -> None:
        self.name = name
        self.path = path

    @cached_property
    def _headers(self) -> list[tuple[str, str]]:
        """The fields that matter here. ``importlib.metadata`` would also parse the long description."""
        with suppress(OSError):
            text = (self.path / "METADATA").read_text("utf-8", "replace").partition("\n\n")[0]
            return re.findall(r"(?m)^(Version|Requires-Dist|Provides-Extra): *(.*)$", text)
        egg = PathDistribution(self.path)
        if not (egg.read_text("PKG-INFO") or egg.read_text("")):
            return []
        return [("Version", str(egg.version)), *(("Requires-Dist", line) for line in egg.requires or [])]

    def values(self, key: str) -> list[str]:
        return [value.strip() for name, value in self._headers if name == key]

    @cached_property
    def version(self) -> Version | None:
        """None if the metadata is damaged, in which case the package counts as not installed."""
        with suppress(ValueError, IndexError):
            return Version(self.values("Version")[0])
        return None

    @property
    def extras(self) -> list[str]:
        return self.values("Provides-Extra")

    @cached_property
    def requirements(self) -> list[Requirement]:
        parsed = []
        for line in self.values("Requires-Dist"):
            with suppress(ValueError):
                parsed.append(Requirement(line))
        return parsed

    def dependencies(self, extra: str = "") -> list[Dependency]:
        """The main dependencies on this machine, or those that ``extra`` adds."""
        declared = map(Dependency.of, self.requirements)
        applying = [item for item in declared if item.applies(extra) and not (extra and item.applies())]
        return [item._replace(markers=(), location="") for item in applying]

    def satisfies(self, dependency: Dependency) -> bool:
        if self.version is None or dependency.location:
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
        """Values that change if a package is installed, removed or replaced. Reads no file."""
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
        """The libraries of torch's build, such as CUDA's. A metapackage may pin them through its extras."""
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

    def satisfies(self, dependencies: Iterable[Dependency], constraints: Sequence[Dependency]) -> bool:
        """Whether the dependencies, and theirs in turn, are installed in versions that fit."""
        seen: set[tuple[str, str]] = set()
        pending = list(dependencies)
        while pending:
            item = pending.pop()
            package = self.get(item.name)
            if package is None:
                return False
            is_protected = item.name in self.protected
            limits = [item, *(constraint for constraint in constraints if constraint.name == item.name)]
            if not is_protected and not all(map(package.satisfies, limits)):
                return False
            for extra in item.extras if is_protected else ("", *item.extras):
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
