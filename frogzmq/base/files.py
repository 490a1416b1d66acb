"""File helpers that tolerate common text encodings, expand user-typed paths and report full disks.

Every file that a user may have edited or moved is read through this module: settings, invite tokens, known
hosts, and the testbed's files. The testbed has layouts (descriptions of an emulated network), scenarios
(inputs of the simulator) and campaign records (results of a series of training runs).

Files that must be replaced atomically are written with ``write_atomic``.
"""

from __future__ import annotations

import codecs
import errno
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeVar

from frogzmq.base.compat import tomllib
from frogzmq.base.platform.files import (
    MAX_DIRECTORY_CHARS,
    MAX_PATH_CHARS,
    disk_usage,
    home_dir,
    lock,
    make_private_dir,
    open_directory_lock,
    open_file,
    remove,
    rename_unless_exists,
    replace,
    too_long_path,
)
from frogzmq.errors import ConfigError, FrogError, StoreFull

T = TypeVar("T")

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)  # the disk is full, or the user's quota is exhausted
MIN_FREE_BYTES = 1 << 20  # a disk with less free space counts as full
MAX_QUOTED_CHARS = 80
MAX_TOML_BYTES = 1 << 20  # settings, layouts and scenarios
MAX_TEXT_BYTES = 4 << 20  # requirements, sweeps and other files with an item on each line
MAX_SCRIPT_BYTES = 64 << 20
MAX_JSON_BYTES = 64 << 20  # campaign records grow with every run
MAX_NESTING = 32  # levels of tables and arrays, including the top level
_UTF16_AND_UTF32_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})")
_TOML_LINE = re.compile(r"\(at line (\d+), column \d+\)$")
_KEY_PART = r"""[\w-]+|'[^'\n]*'|"(?:[^"\\\n]|\\.)*\""""
# This also matches within strings and comments, so it requires many more parts than a valid key has.
_LONG_DOTTED_KEY = re.compile(rf"(?:\.[ \t]*(?:{_KEY_PART})[ \t]*){{{2 * MAX_NESTING}}}")


# --------------------------------------------------------------------------- reading
def decode(data: bytes, *, lenient: bool = False) -> str:
    """Decode text as UTF-8, or as its byte order mark says, and normalize line endings to ``\\n``.

    With ``lenient``, nothing is refused, line endings stay as they are, and invalid UTF-8 becomes lone
    surrogates, as it does in file names.

    Raises:
        ValueError: If the data is not valid text. The message is a fragment that gives the line number.
    """
    encoding = json.detect_encoding(data) if data.startswith(_UTF16_AND_UTF32_MARKS) else "utf-8"
    if lenient:
        return data.decode(encoding, "surrogateescape" if encoding == "utf-8" else "replace").lstrip("\ufeff")
    try:
        text = data.decode(encoding).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = len(re.split(r"\r\n?|\n", decode(data[: error.start], lenient=True)))
        raise ValueError(f"line {line} is not valid {encoding.upper()}. Save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it is binary data, or UTF-16 without a byte order mark. Save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_toml(path: Path, description: str = "configuration") -> dict[str, Any]:
    """Parse a TOML file of at most ``MAX_TOML_BYTES`` and ``MAX_NESTING`` levels.

    Raises:
        ConfigError: If the file is unreadable, exceeds a limit, or is invalid. Quotes the invalid line.
    """
    try:
        return parse_toml(decode(read_limited(path, description, MAX_TOML_BYTES)), path)
    except ValueError as error:
        raise ConfigError(f"{path} is not a valid TOML file: {error}.") from None


def parse_toml(text: str, path: Path) -> dict[str, Any]:
    """Parse TOML from ``path``. Raise ``ValueError`` if it is invalid, or ``ConfigError`` if too deep."""
    # Checked before parsing: tomllib needs quadratic time and memory for a key such as a.b.c.d...
    if _LONG_DOTTED_KEY.search(text):
        raise _too_deep(path)
    try:
        return _parse_limited(tomllib.loads, text, path)
    except tomllib.TOMLDecodeError as error:
        match = _TOML_LINE.search(str(error))
        if match is None:
            raise
        line = text.split("\n")[int(match[1]) - 1].strip()
        raise ValueError(
            f'{error}: {line[:MAX_QUOTED_CHARS]!r}. Valid lines have straight quotes, as in name = "text", '
            r"and a path with backslashes in single quotes, as in dir = 'D:\data'"
        ) from None


def read_json(path: Path, description: str) -> Any:
    """Parse a JSON file of at most ``MAX_JSON_BYTES`` and ``MAX_NESTING`` levels.

    Raises:
        ConfigError: If the file is unreadable, exceeds a limit, or is invalid.
    """
    try:
        return _parse_limited(json.loads, decode(read_limited(path, description, MAX_JSON_BYTES)), path)
    except ValueError as error:
        raise ConfigError(f"{path} is not a valid {description}: {error}.") from None


def file_version(path: Path) -> tuple[int, int, int] | None:
    """Return ``(inode, mtime, size)``, which changes whenever the file does, or None if it is missing."""
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_ino, info.st_mtime_ns, info.st_size


def read_limited(path: Path, description: str, max_bytes: int = MAX_TEXT_BYTES) -> bytes:
    """Read a file, which may be a pipe. Raise ``ConfigError`` if it is unreadable or too large."""
    with explain_os_errors(f"Cannot read the {description} from {path}", path), path.open("rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ConfigError(
            f"{path}: the file is larger than the limit of {max_bytes >> 20} MiB. "
            "Check that this is the right file."
        )
    return data


def _parse_limited(parse: Callable[[str], T], text: str, path: Path) -> T:
    """Parse ``text``, and refuse a document with more than ``MAX_NESTING`` levels."""
    try:
        document = parse(text)
    except RecursionError:
        raise _too_deep(path) from None
    level: list[Any] = [document] if isinstance(document, dict | list) else []
    for _ in range(MAX_NESTING):
        children = (container.values() if isinstance(container, dict) else container for container in level)
        level = [child for child in chain.from_iterable(children) if isinstance(child, dict | list)]
    if level:
        raise _too_deep(path)
    return document


def _too_deep(path: Path) -> ConfigError:
    return ConfigError(
        f"{path}: values are nested deeper than the limit of {MAX_NESTING} levels. "
        "Check that this is the right file."
    )


# ----------------------------------------------------------------------------- paths
def expand_path(path: str | Path, env: Mapping[str, str], source: str = "") -> Path:
    """Expand ``~`` and environment variables in a path that has not passed through a shell.

    If the path exists as it is written, dollar sign included, variables are not expanded.

    Raises:
        ConfigError: If a variable is not set. ``source`` names the setting that the path came from.
    """
    text = os.fspath(path)
    if text == "~" or text.startswith(("~/", f"~{os.sep}")):
        text = os.path.join(home_dir(env), text[2:])
    elif text.startswith("~") and text.isprintable():
        text = os.path.expanduser(text)  # another user's home directory
    if "$" not in text or os.path.exists(text):
        return Path(text)

    def substitute(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if not env.get(name):
            raise ConfigError(
                f"{source or 'Invalid path'}: {os.fspath(path)!r} uses the variable {name}, which is not set."
            )
        return env[name]

    return Path(_VARIABLE.sub(substitute, text))


def find_toml(
    name: str | Path, directories: Iterable[Path], description: str, env: Mapping[str, str]
) -> Path:
    """Resolve ``name`` to a TOML file. ``name`` is a path, or the stem of a file in one of ``directories``.

    If several directories have a file with that stem, the first is used. ``description`` is a noun for the
    error message, such as "scenario".
    """
    known: dict[str, Path] = {}
    for directory in directories:
        for path in sorted(directory.glob("*.toml")):
            known.setdefault(path.stem, path)
    text = os.fspath(name)
    named_file = {stem.lower(): path for stem, path in known.items()}.get(text.lower())
    if named_file is not None:
        return named_file
    path = expand_path(name, env)
    if path.suffix.lower() == ".toml" or os.path.isfile(path):
        return path
    names = ", ".join(sorted(known)) or "none"
    raise ConfigError(
        f"Unknown {description} {text!r}. Use the path of a .toml file, or a known name: {names}."
    )


# --------------------------------------------------------------------------- writing
def check_parent_dir(path: Path, source: str) -> None:
    """Raise ``ConfigError`` if the parent directory of ``path`` is missing.

    Call this before a long task that writes ``path`` at its end. ``source`` names the setting in the error.
    """
    directory = path.absolute().parent
    if not directory.is_dir():
        raise ConfigError(f"{source}: The directory {directory} does not exist. Create it first.")


@contextmanager
def open_atomic(path: Path, *, private: bool = False, overwrite: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file that gets the name ``path`` once it is complete and on the disk. Raises ``OSError``.

    With ``private``, only this user can access it. Without ``overwrite``, an existing file is kept instead.
    """
    draft = path.with_name(f".{path.name[:32]}.{os.urandom(4).hex()}")  # the full name may leave no room
    fd = open_file(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, private=private)
    try:
        with open(fd, "wb") as file:
            yield file
            file.flush()
            os.fsync(fd)
        if overwrite:
            replace(draft, path)
        else:
            with suppress(FileExistsError):
                rename_unless_exists(draft, path)
    finally:
        with suppress(OSError):
            remove(draft)


def write_atomic(
    path: Path, text: str, description: str, *, private: bool = False, overwrite: bool = True
) -> None:
    """Write text with ``open_atomic``. A failure raises a ``ConfigError`` that names ``description``."""
    with (
        explain_os_errors(f"Cannot write the {description} to {path}", path),
        open_atomic(path, private=private, overwrite=overwrite) as file,
    ):
        file.write(text.encode())


@contextmanager
def locked_directory(
    directory: Path, description: str, timeout_s: float, if_busy: type[FrogError] = ConfigError
) -> Iterator[None]:
    """Create a private directory for what ``description`` names, and keep other commands from changing it."""
    with explain_os_errors(f"Cannot store the {description} in {directory}", directory):
        make_private_dir(directory)
        fd = open_directory_lock(directory)
    try:
        if not lock(fd, timeout_s):
            raise if_busy(
                f"Another process has kept the {description} in {directory} locked for {timeout_s:g} s. If a "
                "frogzmq command is suspended (Ctrl-Z), resume or end it, then try again."
            )
        yield
    finally:
        os.close(fd)


class Disk(NamedTuple):
    """A mounted file system. ``free`` is the number of bytes that are available to this user.

    ``str(disk)`` is a fragment for error messages that always says that the disk is full, so use it only if
    ``full`` is true.
    """

    mount: Path
    free: int
    total: int
    has_free_inodes: bool  # False if not even an empty file can be created
    over_quota: bool = False  # only ``store.space.measure`` can tell

    @property
    def full(self) -> bool:
        return self.over_quota or self.free < MIN_FREE_BYTES or not self.has_free_inodes

    def __str__(self) -> str:
        if self.over_quota:
            return f"the disk {self.mount} is full for this user (disk quota exceeded)"
        remaining = (
            f"{self.free >> 20} of {self.total >> 20} MiB free" if self.has_free_inodes else "no free inodes"
        )
        return f"the disk {self.mount} is full ({remaining})"


def disk_of(path: Path) -> Disk:
    """Return the file system that contains ``path``, or that would contain it if it existed."""
    ancestor = path.absolute()
    while not os.path.exists(ancestor):  # also False inside a directory that this user cannot enter
        ancestor = ancestor.parent
    usage = disk_usage(ancestor)
    ancestor = ancestor.resolve()
    while not os.path.ismount(ancestor) and ancestor != ancestor.parent:
        ancestor = ancestor.parent
    return Disk(ancestor, *usage)


def describe_os_error(error: OSError, path: Path) -> str:
    """Describe an OS error at ``path``, without a final period. Name a full disk or too long a path."""
    if (name := too_long_path(error)) is not None:
        return (
            f"the path {name} is too long for Windows, which allows {MAX_PATH_CHARS} characters, and "
            f"{MAX_DIRECTORY_CHARS} for a directory. Use a shorter directory, or set LongPathsEnabled to 1 "
            r"in the registry key HKLM\SYSTEM\CurrentControlSet\Control\FileSystem and restart the computer"
        )
    text = error.strerror or str(error)
    if error.errno not in DISK_FULL_ERRNOS:
        return text
    disk = disk_of(path)._replace(over_quota=error.errno == errno.EDQUOT)
    return f"{disk}. Free up space on it" if disk.full else f"{text} (on the disk {disk.mount})"


@contextmanager
def explain_os_errors(
    problem: str, path: Path, remedy: str = "", *, if_full: type[FrogError] = ConfigError
) -> Iterator[None]:
    """Convert an OS error at ``path`` into a ``ConfigError`` that states the problem, cause and remedy."""
    try:
        yield
    except OSError as error:
        kind = if_full if error.errno in DISK_FULL_ERRNOS else ConfigError
        raise kind(f"{problem}: {describe_os_error(error, path)}. {remedy}".rstrip()) from None


@contextmanager
def translate_disk_full_errors(path: Path) -> Iterator[None]:
    """Report a full disk as ``StoreFull``, and too long a name. ``path`` is for errors without a name."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            raise ConfigError(f"{str(error.filename)[:MAX_QUOTED_CHARS]}...: {error.strerror}.") from None
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        failed_path = Path(error.filename) if isinstance(error.filename, str) else path.absolute()
        raise StoreFull(f"Cannot write to {failed_path}: {describe_os_error(error, failed_path)}.") from None
