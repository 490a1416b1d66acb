"""The list of known machines: whom this one lets in and dials, and which invitations are open.

One JSON file, ``keys/known.json`` beside the machine's key. Commands and the running peer both change it,
under a lock and by replacing it as a whole; the peer notices within a second (``KnownHosts.mark``). So they
need no protocol between them, and commands work while no peer runs. A machine that was denied stays in the
list as such, so that no introduction brings it back.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from frogzmq.config import explain
from frogzmq.errors import ConfigError
from frogzmq.files import lock, make_private, parse_json, reason, write_whole
from frogzmq.keys.keys import check_private, is_key, peer_id_of, read_private, show_key
from frogzmq.types import PeerId
from frogzmq.wire import limits

MAX_MACHINES = 4096
MAX_ADDRESSES = 16
MAX_INVITES = 256


def _as_key(text: str) -> str:
    if not is_key(text):
        raise ValueError("not a public key of 40 characters (Z85)")
    return text


Key = Annotated[str, AfterValidator(_as_key)]
_ENDPOINT = r"^tcp://[!-~]+:\d{1,5}$"
Endpoint = Annotated[str, Field(pattern=_ENDPOINT, max_length=limits.ENDPOINT_CHARS)]


class _Row(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)


class KnownHost(_Row):
    key: Key
    name: Annotated[str, Field(max_length=limits.NAME_CHARS)] = ""
    addresses: Annotated[list[Endpoint], Field(max_length=MAX_ADDRESSES)] = []  # latest known first
    allowed: bool = True  # False: it was denied, and stays out whoever speaks for it
    how: Annotated[str, Field(max_length=limits.NAME_CHARS)] = ""  # how it came into the list, for people

    @property
    def peer(self) -> PeerId:
        return peer_id_of(self.key)


class Invite(_Row):
    """A token that was given out. The file has only what is needed to check it, not the token."""

    key: Key  # public key that belongs to the token's secret
    until: float  # Unix time of this machine, which alone judges it
    used_by: Annotated[str, Field(max_length=40)] = ""  # key of the machine that joined with it


class Contents(_Row):
    machines: Annotated[list[KnownHost], Field(max_length=MAX_MACHINES)] = []
    invites: Annotated[list[Invite], Field(max_length=MAX_INVITES)] = []

    def find(self, key: str) -> KnownHost | None:
        return next((machine for machine in self.machines if machine.key == key), None)

    def named(self, text: str) -> KnownHost:
        """The one machine that ``text`` means: a name, a key, or the beginning of a peer id or hex key."""
        rows = [row for row in self.machines if text in (row.name, row.key)]
        # Host names have no letter case; where two differ by it alone, each has to be written exactly.
        rows = rows or [row for row in self.machines if text and text.lower() == row.name.lower()]
        if not rows and text:
            starts = [(row, (str(row.peer), show_key(row.key))) for row in self.machines]
            rows = [row for row, names in starts if any(name.startswith(text.lower()) for name in names)]
        if len(rows) == 1:
            return rows[0]
        known = ", ".join(f"{row.name or '?'} ({row.peer})" for row in rows or self.machines[:20])
        how = "means several machines" if rows else "is no known machine"
        raise ConfigError(f"{text!r} {how}: {known or 'the list is empty'} (`frogzmq peers` lists them)")

    def met(self, key: str, name: str, addresses: list[str]) -> None:
        """A machine has said who and where it is: that replaces what was known of the same hosts."""
        row = self.find(key)
        if row is not None:
            hosts = {address.rpartition(":")[0] for address in addresses}
            old = [address for address in row.addresses if address.rpartition(":")[0] not in hosts]
            row.name = row.name or name
            row.addresses = list(dict.fromkeys([*addresses, *old]))[:MAX_ADDRESSES]

    def allow(self, key: str, name: str = "", addresses: Iterable[str] = (), how: str = "") -> None:
        """Let a machine in from now on; what is known of it already is kept."""
        row = self.find(key)
        if row is None:
            if len(self.machines) >= MAX_MACHINES:
                raise ConfigError(f"the list has {MAX_MACHINES} machines, which is its limit; deny some")
            row = KnownHost(key=key, how=how)
            self.machines.append(row)
        row.allowed = True
        row.name = name or row.name
        row.addresses = list(dict.fromkeys([*addresses, *row.addresses]))[:MAX_ADDRESSES]


def clean(endpoints: Iterable[str]) -> list[str]:
    """Those that the list can have, each once."""
    good = (e for e in endpoints if re.fullmatch(_ENDPOINT, e) and len(e) <= limits.ENDPOINT_CHARS)
    return list(dict.fromkeys(good))[:MAX_ADDRESSES]


class KnownHosts:
    """The list on disk. ``ConfigError`` says what is wrong with the file and what to do.

    ``patience_s``: how long a change waits for another process's.
    """

    def __init__(self, directory: Path, patience_s: float = 30.0) -> None:
        self.path, self._patience_s = directory / "keys" / "known.json", patience_s

    def mark(self) -> tuple[int, int, int] | None:
        """Changes whenever the file does; None where there is none."""
        try:
            info = self.path.stat()
        except OSError:
            return None
        return info.st_ino, info.st_mtime_ns, info.st_size

    def read(self) -> Contents:
        if not os.path.lexists(self.path):
            return Contents()
        data = read_private(self.path, "the known machines", most=16 << 20)
        plain = parse_json(data, self.path, "list of known machines")
        try:
            return Contents.model_validate(plain)
        except ValidationError as error:
            text = explain(f"{self.path}: not a list of known machines", error.errors()[0], Contents, plain)
            raise ConfigError(text) from None

    @contextmanager
    def edit(self) -> Iterator[Contents]:
        """Change the list: what the block leaves is written as a whole; nothing is, where it raises."""
        folder = self.path.parent
        try:
            make_private(folder)
            check_private(folder, "directory", 0o700)
            fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise ConfigError(
                f"{folder}: cannot keep known machines there: {reason(error, folder)}"
            ) from None
        try:
            if not lock(fd, self._patience_s):
                raise ConfigError(
                    f"{self.path}: another process has been changing it for {self._patience_s:g} s; let a "
                    "frogzmq command that was stopped (Ctrl-Z) go on, or end it, and try again"
                )
            contents = self.read()
            before = contents.model_dump_json()
            yield contents
            if contents.model_dump_json() != before:
                text = Contents.model_validate(contents.model_dump()).model_dump_json(indent=1) + "\n"
                write_whole(self.path, text, "list of known machines", private=True)
        finally:
            os.close(fd)
