"""What a project needs. Markers are kept, because the launching machine and the workers may differ."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from frogzmq.fabric.wire.launch import EditableProject

TORCH_COMPANIONS = ("torchvision", "torchaudio", "torchcodec", "xformers", "flash-attn", "triton")


class Dependency(NamedTuple):
    """A package from an index, or from ``location`` or ``source`` if one of them is set."""

    name: str  # normalized; empty if only a build can tell
    specifier: SpecifierSet = SpecifierSet()
    extras: frozenset[str] = frozenset()
    markers: tuple[Marker, ...] = ()  # all must hold
    location: str | Path = ""  # a URL, or an archive or source directory in the working directory
    hashes: tuple[str, ...] = ()
    source: Mapping[str, Any] = {}  # an entry of [tool.uv.sources], for uv to interpret
    unless: tuple[Marker, ...] = ()  # none may hold
    is_editable: bool = False
    is_from_conda: bool = False  # so an index may lack this version, or the whole package

    @classmethod
    def of(cls, requirement: Requirement) -> Dependency:
        markers = (requirement.marker,) if requirement.marker else ()
        name, extras = canonicalize_name(requirement.name), frozenset(requirement.extras)
        return cls(name, requirement.specifier, extras, markers, requirement.url or "")

    @property
    def is_pinned(self) -> bool:
        return any(clause.operator in ("==", "===") for clause in self.specifier)

    @property
    def is_from_index(self) -> bool:
        return not self.location and (not self.source or "index" in self.source)

    @property
    def directory(self) -> Path | None:
        """The source directory, if the package is built from one."""
        return self.location if isinstance(self.location, Path) and self.location.is_dir() else None

    def applies(self, extra: str = "") -> bool:
        """Whether the markers hold on this machine."""
        holds = all(marker.evaluate({"extra": extra}) for marker in self.markers)
        return holds and not any(marker.evaluate({"extra": extra}) for marker in self.unless)

    def __str__(self) -> str:
        extras = f"[{','.join(sorted(self.extras))}]" if self.extras else ""
        if not self.location:
            return f"{self.name}{extras}{self.specifier}"
        url = self.location.as_uri() if isinstance(self.location, Path) else self.location
        return f"{self.name}{extras} @ {url}" if self.name else f"{url}{extras}"


@dataclass
class Requirements:
    """What a project needs. All paths are absolute and inside the working directory."""

    source: str = ""  # the file that declares them, relative to the working directory; empty if none does
    python: SpecifierSet = field(default_factory=SpecifierSet)
    dependencies: list[Dependency] = field(default_factory=list)
    constraints: list[Dependency] = field(default_factory=list)
    overrides: list[Dependency] = field(default_factory=list)
    options: list[str] = field(default_factory=list)  # pip's, as --name or --name=value
    settings: dict[str, Any] = field(default_factory=dict)  # uv's, as in uv.toml
    settings_file: Path | None = None
    local_indexes: list[Path] = field(default_factory=list)  # named by ``options`` or ``settings``
    editables: list[EditableProject] = field(default_factory=list)  # those that need no build
    files: list[Path] = field(default_factory=list)  # the files that were read
    local_references: set[str] = field(default_factory=set)  # the entries of ``LocalEnvironment`` in use

    def local_paths(self) -> list[Path]:
        """Return the files and directories that an installation needs, which have to be shipped."""
        packages = [item.location for item in self.dependencies if isinstance(item.location, Path)]
        return [*self.files, *self.local_indexes, *packages]
