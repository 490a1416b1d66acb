"""The known-hosts file: the machines that this one authorizes and dials, and its open invitations.

One JSON file, ``keys/known.json``, next to the machine's key. Commands and the running peer both change it,
under a lock and by replacing it atomically; the peer notices within a second (``KnownHosts.mark``). They
therefore need no protocol between them, and commands work while no peer runs. Denied, revoked and forgotten
machines keep their entries, so that other machines cannot introduce them again.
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
from frogzmq.core.gossip.hosts import is_set, merge_records, with_flag
from frogzmq.errors import ConfigError
from frogzmq.files import lock, make_private, parse_json, reason, write_whole
from frogzmq.keys.keys import check_private, is_key, peer_id_of, read_private
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.messages import U63, HostRecord, Name

MAX_MACHINES = limits.HOSTS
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
    """One machine. ``HostRecord`` explains the fields that are replicated; the others are local."""

    key: Key
    name: Name = ""
    addresses: Annotated[list[Endpoint], Field(max_length=MAX_ADDRESSES)] = []  # most recent first
    allowed: bool = True  # False: denied on this machine, whatever other machines say
    how: Name = ""  # how the entry was added, for display
    alias: Name = ""  # given by `frogzmq allow --name`
    other_names: Annotated[list[Name], Field(max_length=limits.HOST_NAMES)] = []
    name_version: U63 = 0
    revocations: U63 = 0
    removals: U63 = 0

    @property
    def peer(self) -> PeerId:
        return peer_id_of(self.key)

    @property
    def revoked(self) -> bool:
        return is_set(self.revocations)

    @property
    def forgotten(self) -> bool:
        return is_set(self.removals)

    @property
    def barred(self) -> bool:
        """Whether the machine is refused even if a job names it or it has an invitation."""
        return self.revoked or not self.allowed

    @property
    def trusted(self) -> bool:
        return not self.barred and not self.forgotten

    @property
    def allow_command(self) -> str:
        """The command that authorizes this machine again if it is barred."""
        return f"frogzmq allow {'--everywhere ' if self.revoked else ''}{self.peer}"

    def set_revoked(self, revoked: bool) -> None:
        self.revocations = with_flag(self.revocations, revoked)

    def set_forgotten(self, forgotten: bool) -> None:
        self.removals = with_flag(self.removals, forgotten)

    def note_name(self, name: str) -> None:
        """Remember a name that has no version. It does not replace one that the machine has published."""
        if not name or name == self.name:
            return
        if not self.name_version:
            name, self.name = self.name, name
        names = dict.fromkeys([name, *self.other_names])
        self.other_names = [each for each in names if each not in ("", self.name)][: limits.HOST_NAMES]

    def record(self) -> HostRecord:
        """The part of this entry that is replicated to other machines."""
        return HostRecord(
            key=self.key,
            name=self.name[: limits.HOST_NAME_CHARS],
            name_version=self.name_version,
            revocations=self.revocations,
            removals=self.removals,
            other_names=[name[: limits.HOST_NAME_CHARS] for name in self.other_names],
            endpoints=self.addresses[: limits.HOST_ENDPOINTS],
        )

    def merge(self, record: HostRecord) -> None:
        """Apply what is newer in another machine's record."""
        merged = merge_records(self.record(), record)
        self.name = merged.name
        self.name_version = merged.name_version
        self.other_names = list(merged.other_names)
        self.revocations = merged.revocations
        self.removals = merged.removals
        self.addresses = self.addresses or clean(merged.endpoints)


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

    def entry(self, key: str, how: str = "") -> KnownHost:
        """Return the entry of ``key``, adding one if needed. A full list drops its oldest forgotten entry."""
        row = self.find(key)
        if row is not None:
            return row
        if len(self.machines) >= MAX_MACHINES:
            unused = next((row for row in self.machines if row.forgotten and not row.barred), None)
            if unused is None:
                raise ConfigError(
                    f"The list of known machines is full ({MAX_MACHINES} entries). "
                    "Remove machines that no longer exist with `frogzmq forget NAME`."
                )
            self.machines.remove(unused)
        self.machines.append(KnownHost(key=key, how=how))
        return self.machines[-1]

    def met(self, key: str, name: str, addresses: list[str]) -> None:
        """Record the name and addresses that a machine announced. They replace others on the same hosts."""
        row = self.find(key)
        if row is not None:
            hosts = {address.rpartition(":")[0] for address in addresses}
            old = [address for address in row.addresses if address.rpartition(":")[0] not in hosts]
            row.note_name(name)
            row.addresses = list(dict.fromkeys([*addresses, *old]))[:MAX_ADDRESSES]

    def allow(self, key: str, name: str = "", addresses: Iterable[str] = (), how: str = "") -> KnownHost:
        """Authorize a machine, also if it was denied here or forgotten. This does not undo a revocation."""
        row = self.entry(key, how)
        row.allowed = True
        row.set_forgotten(False)
        row.note_name(name)
        row.addresses = list(dict.fromkeys([*addresses, *row.addresses]))[:MAX_ADDRESSES]
        return row


def clean(endpoints: Iterable[str]) -> list[str]:
    """Those that the list can have, each once."""
    good = (e for e in endpoints if re.fullmatch(_ENDPOINT, e) and len(e) <= limits.ENDPOINT_CHARS)
    return list(dict.fromkeys(good))[:MAX_ADDRESSES]


class KnownHosts:
    """The list on disk. ``ConfigError`` says what is wrong with the file and what to do.

    ``patience_s``: how long a change waits for another process's.
    """

    def __init__(self, directory: Path, patience_s: float = 30.0) -> None:
        self.path = directory / "keys" / "known.json"
        self._patience_s = patience_s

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
