"""The known-hosts file: the machines that this one authorizes and connects to, and its invite tokens.

The file is ``keys/known.json``, next to the machine's key. Both CLI commands and the running peer change it,
by replacing it atomically under a lock. The peer notices a change within a second
by polling the file's metadata, so commands do not have to notify it, and they work even if no peer is
running.

A machine can be *denied* (refused by this machine only), *revoked* (refused by all machines) or *forgotten*
(no longer listed on any machine, but able to join again). In all three cases its entry stays as a tombstone,
so that a stale record from another machine cannot authorize it again. Forgotten entries are dropped only if
the list is full.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from frogzmq.base.files import locked_directory
from frogzmq.base.stored import StoredFormat
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.core.gossip.hosts import is_set, merge_records, with_flag
from frogzmq.fabric.keys.keys import check_private, is_key, peer_id_of, read_private
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, Name
from frogzmq.fabric.wire.messages.pairing import HostRecord

MAX_MACHINES = limits.HOSTS
MAX_ADDRESSES = 16
MAX_INVITES = 256


def _as_key(text: str) -> str:
    if not is_key(text):
        raise ValueError("a public key of 40 characters (Z85)")
    return text


Key = Annotated[str, AfterValidator(_as_key)]
_ENDPOINT = r"^tcp://[!-~]+:\d{1,5}$"
Endpoint = Annotated[str, Field(pattern=_ENDPOINT, max_length=limits.ENDPOINT_CHARS)]


class _StoredModel(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)


class KnownHost(_StoredModel):
    """One machine's entry.

    The fields that ``HostRecord`` also has are replicated to other machines, and are explained there. So is
    ``addresses``, as ``endpoints``. The remaining fields are local.
    """

    key: Key
    name: Name = ""
    addresses: Annotated[list[Endpoint], Field(max_length=MAX_ADDRESSES)] = []  # most recent first
    allowed: bool = True  # False if denied locally, which overrides records from other machines
    how: Name = ""  # how the entry was added, for display
    alias: Name = ""  # a local name in addition to `name`, set by `frogzmq allow --name`
    other_names: Annotated[list[Name], Field(max_length=limits.HOST_NAMES)] = []  # former names
    name_version: U63 = 0
    revocations: U63 = 0  # incremented by every revocation and every undo, so odd means revoked
    removals: U63 = 0  # the same for forgetting the machine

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
    def blocked(self) -> bool:
        """Whether the machine is refused even if it is part of a job or has an invite token."""
        return self.revoked or not self.allowed

    @property
    def trusted(self) -> bool:
        return not self.blocked and not self.forgotten

    @property
    def allow_command(self) -> str:
        """The command that authorizes this machine again if it is blocked."""
        return f"frogzmq allow {'--everywhere ' if self.revoked else ''}{self.peer}"

    def set_revoked(self, revoked: bool) -> None:
        self.revocations = with_flag(self.revocations, revoked)

    def set_forgotten(self, forgotten: bool) -> None:
        self.removals = with_flag(self.removals, forgotten)

    def note_name(self, name: str) -> None:
        """Record a name that arrived without a ``name_version``, for example while pairing.

        It becomes the current name only if the machine has not published a versioned name yet. Whichever of
        the old and the new name is not used goes into ``other_names``.
        """
        if not name or name == self.name:
            return
        if not self.name_version:
            name, self.name = self.name, name
        names = dict.fromkeys([name, *self.other_names])
        former = [other for other in names if other not in ("", self.name)]
        self.other_names = former[: limits.HOST_NAMES]

    def record(self) -> HostRecord:
        """Return the part of this entry that is replicated to other machines."""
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
        """Merge in the newer fields of a record received from another machine."""
        merged = merge_records(self.record(), record)
        self.name = merged.name
        self.name_version = merged.name_version
        self.other_names = list(merged.other_names)
        self.revocations = merged.revocations
        self.removals = merged.removals
        self.addresses = self.addresses or valid_endpoints(merged.endpoints)


class Invite(_StoredModel):
    """An issued invite token. Only the data needed to verify it is stored, not the token itself."""

    key: Key  # public key derived from the token's secret
    until: float  # expiry as Unix time; only this machine's clock is used to check it
    used_by: Annotated[str, Field(max_length=40)] = ""  # key of the machine that joined with it


class KnownHostsData(_StoredModel):
    """The contents of the known-hosts file."""

    machines: Annotated[list[KnownHost], Field(max_length=MAX_MACHINES)] = []
    invites: Annotated[list[Invite], Field(max_length=MAX_INVITES)] = []

    def find(self, key: str) -> KnownHost | None:
        return next((machine for machine in self.machines if machine.key == key), None)

    def entry(self, key: str, how: str = "") -> KnownHost:
        """Return the entry of ``key``, adding one if needed.

        If the list is full, the oldest entry that is forgotten but not blocked is dropped.
        """
        row = self.find(key)
        if row is not None:
            return row
        if len(self.machines) >= MAX_MACHINES:
            unused = next((row for row in self.machines if row.forgotten and not row.blocked), None)
            if unused is None:
                raise ConfigError(
                    f"The list of known machines is full ({MAX_MACHINES} entries). "
                    "Remove machines that no longer exist with `frogzmq forget NAME`."
                )
            self.machines.remove(unused)
        self.machines.append(KnownHost(key=key, how=how))
        return self.machines[-1]

    def record_announcement(self, key: str, name: str, addresses: list[str]) -> None:
        """Record the name and addresses that a machine reported for itself.

        A new address replaces any stored address that has the same host and another port.
        """
        row = self.find(key)
        if row is not None:
            hosts = {address.rpartition(":")[0] for address in addresses}
            old = [address for address in row.addresses if address.rpartition(":")[0] not in hosts]
            row.note_name(name)
            row.addresses = list(dict.fromkeys([*addresses, *old]))[:MAX_ADDRESSES]

    def allow(self, key: str, name: str = "", addresses: Iterable[str] = (), how: str = "") -> KnownHost:
        """Authorize a machine, even if it was denied here or forgotten. This does not undo a revocation."""
        row = self.entry(key, how)
        row.allowed = True
        row.set_forgotten(False)
        row.note_name(name)
        row.addresses = list(dict.fromkeys([*addresses, *row.addresses]))[:MAX_ADDRESSES]
        return row


_KNOWN_HOSTS = StoredFormat(
    KnownHostsData,
    "list of known machines",
    version=2,
    remedy="Repair it, or move it away, and then pair and deny the machines again.",
    indent=1,
)


def valid_endpoints(endpoints: Iterable[str]) -> list[str]:
    """Return the endpoints that are valid in the file, without duplicates and at most ``MAX_ADDRESSES``."""
    valid = (
        endpoint
        for endpoint in endpoints
        if re.fullmatch(_ENDPOINT, endpoint) and len(endpoint) <= limits.ENDPOINT_CHARS
    )
    return list(dict.fromkeys(valid))[:MAX_ADDRESSES]


class KnownHosts:
    """Reads and edits the known-hosts file. Any problem with the file raises ``ConfigError``.

    ``lock_timeout_s`` is how long ``edit`` waits if another process is editing the file.
    """

    def __init__(self, directory: Path, lock_timeout_s: float = 30.0) -> None:
        self.path = directory / "keys" / "known.json"
        self._lock_timeout_s = lock_timeout_s

    def read(self) -> KnownHostsData:
        if not os.path.lexists(self.path):
            return KnownHostsData()
        data = read_private(self.path, "the known machines", max_bytes=16 << 20)
        return _KNOWN_HOSTS.parse(data, self.path)

    @contextmanager
    def edit(self) -> Iterator[KnownHostsData]:
        """Lock the file and yield its contents. Changes are saved atomically, unless the block raises."""
        directory = self.path.parent
        with locked_directory(directory, "list of known machines", self._lock_timeout_s):
            check_private(directory)
            contents = self.read()
            original_json = contents.model_dump_json()
            yield contents
            if contents.model_dump_json() != original_json:
                _KNOWN_HOSTS.write(self.path, KnownHostsData.model_validate(contents.model_dump()))
