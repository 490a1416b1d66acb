"""Files as people have them: text in any encoding that editors save, paths as they are typed, full disks.

Whatever a person may have written or moved (settings, layouts, scenarios, records, tokens, the list of known
machines) is read here; what has to be on disk whole or not at all is written here.
"""

from __future__ import annotations

import codecs
import errno
import fcntl
import json
import os
import pwd
import re
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from frogzmq.errors import ConfigError, StoreFull

T = TypeVar("T")

FULL = (errno.ENOSPC, errno.EDQUOT)  # what the system says where a disk, or somebody's share of it, is full
LEAST_ROOM = 1 << 20  # a disk with less room than this is as good as full
MOST_QUOTED = 80
MAX_TOML_BYTES = 1 << 20  # settings, layouts and scenarios
MAX_JSON_BYTES = 64 << 20  # campaign records grow with every run
MAX_NESTING = 32  # levels of tables and arrays, including the top level
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # begins like the next one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})")
_TOML_LINE = re.compile(r"at line (\d+)")
_TOML_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^\\]|\\.?)*?(?:"{3,5}|\Z)'
    r"|'''.*?(?:'{3,5}|\Z)"
    r'|"(?:[^"\\\n]|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+",
    re.DOTALL,
)
_LONG_DOTTED_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{MAX_NESTING}}}")


# --------------------------------------------------------------------------- reading
def decode(data: bytes) -> str:
    """The text of a file: UTF-8 or UTF-16, with a byte order mark or without; lines end with ``\\n``.

    ``ValueError`` says where something else is. It is not guessed: a name would be misspelt in silence.
    """
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), "")
    if not encoding and b"\0" in data[:4]:  # UTF-16 without a mark: every other byte of plain letters is zero
        encoding = "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    try:
        text = data.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} has bytes that are no {(encoding or 'utf-8').upper()} text: save it as UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_toml(path: Path, what: str = "configuration") -> dict[str, Any]:
    """Parse a TOML file of at most ``MAX_TOML_BYTES`` and ``MAX_NESTING`` levels.

    Raises:
        ConfigError: If the file is unreadable, exceeds a limit, or is invalid. Quotes the invalid line.
    """
    data = _read_limited(path, what, MAX_TOML_BYTES)
    try:
        text = decode(data)
        # Checked before parsing: tomllib needs quadratic time and memory for a key such as a.b.c.d...
        if _LONG_DOTTED_KEY.search(_TOML_STRING_OR_COMMENT.sub("_", text)):
            raise _too_deep(path)
        return _parse_limited(tomllib.loads, text, path)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: not a TOML file: {error}{_quoted(text, str(error))}") from None
    except ValueError as error:
        raise ConfigError(f"{path}: not a TOML file: {error}") from None


def _quoted(text: str, message: str) -> str:
    """The line that a parser complains of, and what people mostly do wrong in one."""
    match = _TOML_LINE.search(message)
    lines = text.split("\n")
    if match is None or int(match[1]) > len(lines):
        return ""
    line = lines[int(match[1]) - 1].strip()
    if re.search("[“”„‟«»‘’‚]", line):
        hint = "it has typographic quotes, which have to be straight ones"
    elif "\u00a0" in line:
        hint = "it has a no-break space, which has to be a plain one"
    else:
        hint = 'a line is written as: name = "text", port = 29650 or relay = true'
    return f": {line[:MOST_QUOTED]!r}; {hint}"


def read_json(path: Path, what: str) -> Any:
    """Parse a JSON file of at most ``MAX_JSON_BYTES`` and ``MAX_NESTING`` levels.

    Raises:
        ConfigError: If the file is unreadable, exceeds a limit, or is invalid.
    """
    return parse_json(_read_limited(path, what, MAX_JSON_BYTES), path, what)


def parse_json(data: bytes, path: Path, what: str) -> Any:
    try:
        return _parse_limited(json.loads, decode(data), path)
    except ValueError as error:
        raise ConfigError(f"{path}: not a {what}: {error}") from None


def _read_limited(path: Path, what: str, max_bytes: int) -> bytes:
    """Read a file, but stop at the limit. The size is not known in advance for pipes and devices."""
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the {what}: {error.strerror}") from None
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
        children = (each.values() if isinstance(each, dict) else each for each in level)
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
def follow(path: str | Path, env: Mapping[str, str], where: str = "") -> Path:
    """The path that is meant, where no shell has put in what ``~`` and ``$HOME`` stand for.

    A dollar sign that belongs to the name of something that is there is left alone. ``ConfigError`` names a
    variable that is not set, and ``where`` the path was written.
    """
    text = os.fspath(path)
    if text == "~" or text.startswith("~/"):
        text = os.path.join(home(env), text[2:])
    elif text.startswith("~"):
        text = os.path.expanduser(text)  # of another user
    if "$" not in text or os.path.exists(text):
        return Path(text)

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if not env.get(name):
            raise ConfigError(
                f"{where or 'a path'}: {os.fspath(path)!r} has the variable {name}, which is not set"
            )
        return env[name]

    return Path(_VARIABLE.sub(value, text))


def home(env: Mapping[str, str]) -> str:
    """This user's home folder, also where a service manager sets no HOME; empty where there is none."""
    if env.get("HOME"):
        return env["HOME"]
    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return ""


def find(name: str | Path, folders: Iterable[Path], what: str, env: Mapping[str, str]) -> Path:
    """The TOML file that is meant by a path, or by the name of one in ``folders`` (the first that has it)."""
    known: dict[str, Path] = {}
    for folder in folders:
        for path in sorted(folder.glob("*.toml")):
            known.setdefault(path.stem, path)
    text = os.fspath(name)
    shipped = {stem.lower(): path for stem, path in known.items()}.get(text.lower())
    if shipped is not None:
        return shipped
    path = follow(name, env)
    if path.suffix.lower() == ".toml" or os.path.isfile(path):
        return path
    names = ", ".join(sorted(known)) or "none here"
    raise ConfigError(f"no {what} is called {text!r}; known: {names}; or give a .toml file")


# --------------------------------------------------------------------------- writing
def check_folder(path: Path, where: str) -> None:
    """``ConfigError`` before the work, not after it, where a result could not be written at ``path``."""
    folder = path.absolute().parent
    if not folder.is_dir():
        raise ConfigError(f"{where}: there is no folder {folder}; make it first")


def make_private(folder: Path) -> None:
    """Make a folder for this user alone (0700), and so each one above it that is missing."""
    if not folder.is_dir():
        make_private(folder.parent)
        folder.mkdir(mode=0o700, exist_ok=True)


def lock(fd: int, patience_s: float) -> bool:
    """Have an open file or folder alone until it is closed; False: another has had it all that time."""
    until = time.monotonic() + patience_s
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            if time.monotonic() >= until:
                return False
            time.sleep(0.005)


def write_whole(path: Path, text: str, what: str, *, private: bool = False) -> None:
    """Replace a file at once: a reader, or an interrupt, finds the old or the new one whole.

    ``ConfigError`` says why the ``what`` cannot be written; ``private``: for this user alone.
    """
    aside = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        fd = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600 if private else 0o666)
        try:
            with open(fd, "w", encoding="utf-8") as file:
                file.write(text)
                file.flush()
                os.fsync(fd)
            os.replace(aside, path)
        except BaseException:
            with suppress(OSError):
                os.unlink(aside)
            raise
    except OSError as error:
        raise ConfigError(f"{path}: cannot write the {what}: {reason(error, path)}") from None


class Disk(NamedTuple):
    """A mounted disk. ``free`` counts what this user may take."""

    mount: Path
    free: int
    total: int
    takes_files: bool  # whether it has room for another file, however small

    @property
    def full(self) -> bool:
        return self.free < LEAST_ROOM or not self.takes_files

    def __str__(self) -> str:
        left = (
            f"{self.free >> 20} of {self.total >> 20} MiB free"
            if self.takes_files
            else "it takes no more files"
        )
        return f"the disk {self.mount} is full ({left})"


def disk_of(path: Path) -> Disk:
    place = path.absolute()
    while not os.path.exists(place):  # or it is in a folder that this user may not enter
        place = place.parent
    room = os.statvfs(place)
    place = place.resolve()
    while not place.is_mount() and place != place.parent:
        place = place.parent
    takes = bool(room.f_favail or not room.f_files)  # some file systems do not count files
    return Disk(place, room.f_bavail * room.f_frsize, room.f_blocks * room.f_frsize, takes)


def reason(error: OSError, path: Path) -> str:
    """Why the system refused something at ``path``; where a disk is full, which one."""
    text = error.strerror or str(error)
    if error.errno not in FULL:
        return text
    disk = disk_of(path)
    return f"{disk}: make room there" if disk.full else f"{text}, on the disk {disk.mount}"


@contextmanager
def naming_full_disks(path: Path) -> Iterator[None]:
    """Where the block meets a full disk, that of ``path`` unless the system says, ``StoreFull`` names it."""
    try:
        yield
    except OSError as error:
        if error.errno not in FULL:
            raise
        place = Path(error.filename) if isinstance(error.filename, str) else path.absolute()
        raise StoreFull(f"{place}: cannot write: {reason(error, place)}") from None
