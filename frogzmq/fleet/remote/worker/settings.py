"""The owner's settings: which machines may run jobs here, and when.

They are stored in ``worker/settings.json`` in the peer's state directory. Commands replace that file
atomically, and a running worker polls it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict

from frogzmq.base.files import MAX_JSON_BYTES, file_version, locked_directory
from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.keys.known_hosts import Key, KnownHost, KnownHosts
from frogzmq.fleet.remote.hours import Hours

LOCK_TIMEOUT_S = 10.0
DRAINING_TEXT = "The worker is draining, and takes no new jobs until its owner runs `frogzmq worker resume`."


def worker_dir(state: Path) -> Path:
    """Return the directory for the worker's files in a peer's state directory."""
    return state / "worker"


def _trust_version(host: KnownHost | None) -> int:
    """Return a number that grows when a machine is revoked or forgotten, even if that is undone."""
    return 0 if host is None else host.revocations + host.removals


class WorkerSettings(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)

    format: Literal[1] = 1
    allowed: dict[Key, str] = {}  # public key -> the machine's name when it was allowed, for display only
    trust_versions: dict[Key, int] = {}  # each key's ``_trust_version`` when it was allowed
    hours: str = ""  # empty for the whole day
    paused: bool = False
    draining: bool = False

    def allow(self, key: str, name: str, host: KnownHost | None) -> None:
        self.allowed[key] = name
        self.trust_versions[key] = _trust_version(host)

    def drop_revoked(self, hosts: list[KnownHost]) -> bool:
        """Withdraw the permissions of machines that have lost trust since. Return whether there were any."""
        count = len(self.allowed)
        for host in hosts:
            if not host.trusted or _trust_version(host) > self.trust_versions.get(host.key, 0):
                self.allowed.pop(host.key, None)
                self.trust_versions.pop(host.key, None)
        return len(self.allowed) < count

    def unavailable(self, now: datetime) -> str:
        """Return why no job may run at ``now``, as a sentence, or an empty string if jobs may run."""
        if self.paused:
            return "The worker is paused until its owner runs `frogzmq worker resume`."
        if self.hours and not (hours := Hours.parse(self.hours)).contains(now):
            return f"The worker is paused until {hours.next_start(now):%H:%M}, because its hours are {hours}."
        return ""


_SETTINGS = StoredFormat(WorkerSettings, "file of a worker's settings", indent=1)


class SettingsFile:
    """Reads and edits the settings. Any problem with the file raises ``ConfigError``."""

    def __init__(self, state: Path) -> None:
        self.path = worker_dir(state) / "settings.json"

    def read(self) -> WorkerSettings:
        try:
            with open(files.open_file(self.path, os.O_RDONLY), "rb") as file:
                access = files.access_of(file.fileno())
                data = file.read(MAX_JSON_BYTES)
        except FileNotFoundError:
            return WorkerSettings()
        except OSError as error:
            raise ConfigError(f"Cannot read {self.path}: {error.strerror}.") from None
        if not (access.is_own and access.is_private):
            raise ConfigError(
                f"Other users can access {self.path}, which lists the machines that may run code here. Check "
                f"its content, then run: {files.make_private_command(self.path)}"
            )
        settings = _SETTINGS.parse(data, self.path)
        if settings.hours:
            try:
                Hours.parse(settings.hours)
            except ConfigError as error:
                raise ConfigError(f"{self.path}: {error}") from None
        return settings

    @contextmanager
    def edit(self) -> Iterator[WorkerSettings]:
        """Lock the file and yield the settings. Changes are saved, unless the block raises."""
        with locked_directory(self.path.parent, "worker's settings", LOCK_TIMEOUT_S):
            settings = self.read()
            original = settings.model_copy(deep=True)
            yield settings
            if settings != original:
                _SETTINGS.write(self.path, settings)


class Policy:
    """The settings that are in effect, without the machines that were denied, revoked or forgotten."""

    def __init__(self, state: Path, own_key: str) -> None:
        self.own_key = own_key
        self.settings = WorkerSettings()
        self._file = SettingsFile(state)
        self._hosts = KnownHosts(state)
        self._fingerprints: object = None
        self.refresh()

    def allows(self, key: str) -> bool:
        return key == self.own_key or key in self.settings.allowed

    def refresh(self) -> None:
        """Read the files if they have changed. Each unusable version raises ``ConfigError`` once."""
        fingerprints = file_version(self._file.path), file_version(self._hosts.path)
        if fingerprints == self._fingerprints:
            return
        self._fingerprints = fingerprints
        try:
            self.settings = self._file.read()
        finally:  # if the file is unusable, revocations apply to the previous settings
            hosts = self._hosts.read().machines
            has_revoked = self.settings.drop_revoked(hosts)
        if has_revoked:
            # Any paired machine can undo a revocation, so the permission must not return with it.
            with self._file.edit() as stored:
                stored.drop_revoked(hosts)


def withdraw_revoked(state: Path) -> None:
    """Remove denied machines from the stored settings. The denial may be undone before a worker sees it."""
    Policy(state, "").refresh()


def describe_allowed(settings: WorkerSettings) -> str:
    """List the machines that may run jobs, as a fragment."""
    names = sorted(f"{name} ({peer_id_of(key)})" for key, name in settings.allowed.items())
    return f"{', '.join(names)} and this machine" if names else "only this machine"
