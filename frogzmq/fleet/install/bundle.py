"""The contents, options and replies of a *bundle*: a zip file that installs a build when Python runs it."""

from __future__ import annotations

import io
import json
import os
import re
import sys
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from importlib.machinery import PathFinder
from pathlib import Path

import frogzmq
from frogzmq.errors import ConfigError

PIP_DIR = "vendor/pip"  # for environments without a recent pip
REPLY_PREFIX = b"frogzmq-reply "  # a shell's startup files may print other lines
WINDOWS_STEPS = (
    "Windows needs the manual steps: install frogzmq there, run `frogzmq invite` here, and then `frogzmq "
    "join TOKEN` and `frogzmq worker --allow NAME` there. After later installations, run `frogzmq upgrade` "
    "there."
)
_METADATA_DIR = "metadata/"
_MAIN = b"from frogzmq.fleet.install.bootstrap import main\n\nmain()\n"


@dataclass
class Options:
    """What a bundle is asked to do."""

    is_remote: bool = True
    is_explicit: bool = False  # whether the user has named the interpreter
    known_python: str = ""  # the interpreter that an earlier command has chosen
    is_final: bool = False  # whether this command has chosen the interpreter
    libraries: dict[str, str] = field(default_factory=dict)  # requirements by name, for a new environment


def reply(**fields: object) -> None:
    """Send a message through SSH. The current step continues if the connection is lost."""
    with suppress(OSError):
        os.write(sys.stdout.fileno(), b"\n" + REPLY_PREFIX + json.dumps(fields).encode() + b"\n")


def pack() -> bytes:
    """Return a bundle of the code that this process runs, including the edits to an editable installation."""
    installed = next(iter(metadata.distributions(name="frogzmq")), None)
    if installed is None or installed.version != frogzmq.__version__:
        raise ConfigError(
            "frogzmq's list of dependencies is missing or outdated on this machine. Run `pip install -e .` "
            "in its clone, and try again."
        )
    paths = package_files(installed, Path(frogzmq.__file__).parent)
    pip = PathFinder.find_spec("pip")  # the import hook of setuptools would warn, and unload distutils
    if pip is not None and pip.origin:
        paths |= _list_tree(Path(pip.origin).parent, PIP_DIR)
    contents = {name: path.read_bytes() for name, path in paths.items()}
    for name in ("METADATA", "WHEEL", "entry_points.txt", "licenses/LICENSE"):
        contents[_METADATA_DIR + name] = (installed.read_text(name) or "").encode()
    return _zip({**contents, "__main__.py": _MAIN})


def package_files(installed: metadata.Distribution, source: Path | None) -> dict[str, Path]:
    """Return the package's files by their names in a wheel. Those in ``source`` take precedence."""
    paths = {}
    for file in installed.files or []:
        if file.parts[0] == "frogzmq" and _is_shipped(path := Path(file.locate())):
            paths[file.as_posix()] = path
    return paths | _list_tree(source, "frogzmq") if source else paths


def read_package(bundle: Path) -> dict[str, bytes]:
    """Return the contents of the package's files in a bundle."""
    return _unzip(bundle, "frogzmq/")


def oldest_torch(bundle: Path) -> str:
    """Return the oldest version of torch that a bundle's build supports."""
    (text,) = _unzip(bundle, _METADATA_DIR + "METADATA").values()
    return str(re.findall(r"Requires-Dist: torch>=([\d.]+)", text.decode())[0])


def make_wheel(bundle: Path) -> bytes:
    """Convert a bundle into a wheel."""
    contents = read_package(bundle)
    directory = f"frogzmq-{frogzmq.__version__}.dist-info/"
    for name, data in _unzip(bundle, _METADATA_DIR).items():
        contents[directory + name.removeprefix(_METADATA_DIR)] = data
    record = directory + "RECORD"
    contents[record] = "".join(f'"{name}",,\n' for name in [*contents, record]).encode()
    return _zip(contents)


def _list_tree(root: Path, prefix: str) -> dict[str, Path]:
    paths = filter(_is_shipped, root.rglob("*"))
    return {f"{prefix}/{path.relative_to(root).as_posix()}": path for path in paths}


def _is_shipped(path: Path) -> bool:
    return path.is_file() and path.parent.name != "__pycache__" and not path.name.startswith(".")


def _zip(contents: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in contents.items():
            archive.writestr(name, data)
    return buffer.getvalue()


def _unzip(path: Path, prefix: str) -> dict[str, bytes]:
    with zipfile.ZipFile(path) as archive:
        return {name: archive.read(name) for name in archive.namelist() if name.startswith(prefix)}
