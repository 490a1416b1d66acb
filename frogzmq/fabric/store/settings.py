"""Where a peer's store is and how large it may grow.

Commands and trainers open the store themselves, but may not know the settings file that the running peer was
started with. The peer therefore records its store settings in its state directory.

SQLite's write-ahead log works only within one machine, but several may read the same ``store_dir`` setting.
The first one claims that directory, with any store that is already there, by creating ``owner/MACHINE``. It
leaves that to another machine if only that one's record names the directory. Each of the others has its store
in ``machines/MACHINE``.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

from pydantic import BaseModel, ConfigDict

from frogzmq.base.files import DISK_FULL_ERRNOS
from frogzmq.base.platform.files import make_private_dir, remove_tree
from frogzmq.base.stored import StoredFormat
from frogzmq.fabric.config import PeerConfig, load_config, locate_runtime_dir, state_dir
from frogzmq.fabric.runtime.directories import is_listening, lasting_machine_name, other_state_dirs
from frogzmq.fabric.store import space

RECORD_NAME = "store.json"
INDEX_NAME = "index.sqlite"
_OWNER = "owner"
_MACHINES = "machines"


class _Record(BaseModel):
    model_config = ConfigDict(defer_build=True)

    format: Literal[1] = 1
    directory: Path
    max_bytes: int


_RECORD = StoredFormat(
    _Record, "record of the store's settings", remedy="Run `frogzmq peer --restart`.", uses_python_json=True
)


class StoreSettings(NamedTuple):
    directory: Path
    max_bytes: int
    state_dir: Path

    @classmethod
    def of(cls, state: Path, config: PeerConfig) -> StoreSettings:
        directory = _own_part(Path(config.store_dir), state) if config.store_dir else state / "store"
        return cls(directory, config.store_bytes, state)

    def private_dirs(self) -> list[Path]:
        """Return the other directories that must never be shared: keys, and the files of other machines."""
        is_guest = self.directory.parent.name == _MACHINES and any(
            os.path.exists(self.directory.parents[1] / name) for name in (_OWNER, INDEX_NAME)
        )
        store_dir = self.directory.parents[1] if is_guest else self.directory
        return [self.state_dir / "keys", store_dir, *other_state_dirs(self.state_dir)]


def _own_part(store_dir: Path, state: Path) -> Path:
    machine = lasting_machine_name(state)
    separate = store_dir / _MACHINES / machine
    is_decided = os.path.exists(store_dir / _OWNER) or os.path.exists(separate)
    if not (is_decided or _was_used_only_by_others(store_dir, state)):
        try:
            space.with_reserve(store_dir, lambda: _claim(store_dir, machine))
        except OSError as error:  # the store reports an unusable directory when it is opened
            if error.errno in DISK_FULL_ERRNOS and os.path.exists(store_dir / INDEX_NAME):
                # An empty store would hide the existing one.
                raise space.write_error(store_dir, error) from None
    return store_dir if os.path.exists(store_dir / _OWNER / machine) else separate


def _was_used_only_by_others(store_dir: Path, state: Path) -> bool:
    users = [path for path in (state, *other_state_dirs(state)) if recorded_directory(path) == store_dir]
    return bool(users) and state not in users


def recorded_directory(state: Path) -> Path | None:
    """Return the directory of the store that a machine's latest peer used, unless it had default settings."""
    stored = _RECORD.read_or_report(state / RECORD_NAME)
    return stored.directory if stored else None


def _claim(store_dir: Path, machine: str) -> None:
    """Claim the directory without locks or hard links. Raise ``OSError`` if another machine was first."""
    claim = store_dir / f".{_OWNER}-{os.urandom(8).hex()}"
    try:
        make_private_dir(claim)
        (claim / machine).touch()
        claim.rename(store_dir / _OWNER)  # fails if that is a directory with a file in it
    finally:
        remove_tree(claim)


def record(state: Path, config: PeerConfig) -> None:
    """Publish a starting peer's settings. With the default settings there is no record."""
    settings = StoreSettings.of(state, config)
    if settings == StoreSettings.of(state, PeerConfig()):
        with suppress(OSError):
            (state / RECORD_NAME).unlink()
        return
    make_private_dir(state)
    _RECORD.write(state / RECORD_NAME, _Record(directory=settings.directory, max_bytes=settings.max_bytes))


def resolve(runtime_dir: Path | None, env: Mapping[str, str] | None) -> StoreSettings:
    """Return the settings of the running peer, or else those that a peer started now would have."""
    runtime = locate_runtime_dir(env, runtime_dir)[0]
    state = state_dir(runtime, env)
    if not is_listening(runtime):
        return StoreSettings.of(state, load_config(env=env))
    if stored := _RECORD.read(state / RECORD_NAME):
        return StoreSettings(stored.directory, stored.max_bytes, state)
    return StoreSettings.of(state, PeerConfig())
