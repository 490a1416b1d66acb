"""Wheels of frogzmq and its dependencies, made without a network, for ``pip install --find-links``."""

from __future__ import annotations

import csv
import io
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Mapping
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[3]
INSTALLER_FILES = {"INSTALLER", "RECORD", "REQUESTED", "direct_url.json"}

Edits = Mapping[str, Callable[[str], str]]


def _raise_protocol(text: str) -> str:
    return re.sub(r"(?m)^PROTOCOL = (\d+)", lambda match: f"PROTOCOL = {int(match[1]) + 1}", text)


RELEASE = "927c0397"  # 0.13.0
RELEASE_PROTOCOL = 30
NEXT_PROTOCOL: Edits = {
    "frogzmq/fabric/wire/messages/__init__.py": _raise_protocol,
}


def build_wheel(directory: Path, commit: str | None = None, edits: Edits | None = None) -> Path:
    """Build frogzmq from a commit, or from the working tree with its untracked files. Return the wheel.

    ``edits`` maps relative paths to functions that change the text of a copy. Builds of one version have the
    same file name, so each needs its own directory.
    """
    with tempfile.TemporaryDirectory() as temporary:
        source = Path(temporary)
        if commit:
            subprocess.run(["tar", "-x", "-C", source], input=_git("archive", commit), check=True)
        else:
            _copy_working_tree(source)
        for name, edit in (edits or {}).items():
            original = (source / name).read_text()
            edited = edit(original)
            assert edited != original, f"The edit of {name} changed nothing."
            (source / name).write_text(edited)
        subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel"], cwd=source, check=True)
        (wheel,) = source.glob("dist/*.whl")
        directory.mkdir(parents=True, exist_ok=True)
        return shutil.copyfile(wheel, directory / wheel.name)


def _git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def _copy_working_tree(target: Path) -> None:
    for name in _git("ls-files", "-z", "--cached", "--others", "--exclude-standard").decode().split("\0"):
        if (ROOT / name).is_file():  # git also lists deleted files
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def pack_installed(directory: Path, requirements: Iterable[str]) -> list[Path]:
    """Repack pip and the installed distributions that ``requirements`` need, except frogzmq, as wheels."""
    directory.mkdir(parents=True, exist_ok=True)
    names = _dependency_closure(["pip", *requirements]) - {"frogzmq"}
    return [_pack(name, directory) for name in sorted(names)]


def _dependency_closure(requirements: Iterable[str]) -> set[str]:
    pending = [Requirement(text) for text in requirements]
    visited: set[tuple[str, str]] = set()
    while pending:
        requirement = pending.pop()
        name = canonicalize_name(requirement.name)
        for extra in ("", *requirement.extras):
            if (name, extra) in visited:
                continue
            visited.add((name, extra))
            pending.extend(
                dependency
                for dependency in map(Requirement, metadata.requires(name) or ())
                if not dependency.marker or dependency.marker.evaluate({"extra": extra})
            )
    return {name for name, _ in visited}


def _pack(name: str, directory: Path) -> Path:
    distribution = metadata.distribution(name)
    stem = f"{name.replace('-', '_')}-{distribution.version}"
    tags = re.findall(r"(?m)^Tag: (\S+)-(\S+)-(\S+)", distribution.read_text("WHEEL"))
    tag = "-".join(".".join(sorted(set(values))) for values in zip(*tags, strict=True))
    wheel = directory / f"{stem}-{tag}.whl"
    rows = []
    with zipfile.ZipFile(wheel, "w", strict_timestamps=False) as archive:
        for path, digest, size in csv.reader(distribution.read_text("RECORD").splitlines()):
            source = Path(os.path.normpath(distribution.locate_file(path)))
            if re.fullmatch(r"[^/]+\.dist-info/RECORD", path):
                record_path = path
            elif member := _path_in_wheel(path, source, f"{stem}.data"):
                archive.write(source, member)
                rows.append((member, digest, size))
        record = io.StringIO()
        csv.writer(record).writerows([*rows, (record_path, "", "")])
        archive.writestr(record_path, record.getvalue())
    return wheel


def _path_in_wheel(path: str, source: Path, data_directory: str) -> str | None:
    """Return where an installed file belongs in its wheel, or None if the installer generates it."""
    if source.suffix == ".pyc" or (source.parent.suffix == ".dist-info" and source.name in INSTALLER_FILES):
        return None
    if not path.startswith("../"):
        return path
    if source.parent != Path(sysconfig.get_path("scripts")):
        return f"{data_directory}/data/{source.relative_to(sys.prefix)}"
    with source.open("rb") as script:
        if script.read(2) == b"#!":  # the launcher of an entry point
            return None
    return f"{data_directory}/scripts/{source.name}"
