"""Where a peer's store is and how large it may grow.

Commands and trainers open the store themselves, but may not know the settings file that the running peer was
started with. The peer therefore records its store settings in its state directory.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.config import PeerConfig, load_config, locate_runtime_dir, state_dir
from frogzmq.errors import ConfigError
from frogzmq.files import read_json, write_atomic
from frogzmq.platform.files import make_private_dir
from frogzmq.runtime.directories import is_listening

FORMAT = 1
RECORD_NAME = "store.json"


class StoreSettings(NamedTuple):
    directory: Path
    max_bytes: int
    state_dir: Path

    @classmethod
    def of(cls, state: Path, config: PeerConfig) -> StoreSettings:
        return cls(Path(config.store_dir) if config.store_dir else state / "store", config.store_bytes, state)


def record(state: Path, config: PeerConfig) -> None:
    """Publish a starting peer's settings. With the default settings there is no record."""
    settings = StoreSettings.of(state, config)
    if settings == StoreSettings.of(state, PeerConfig()):
        with suppress(OSError):
            (state / RECORD_NAME).unlink()
        return
    values = {"format": FORMAT, "directory": str(settings.directory), "max_bytes": settings.max_bytes}
    make_private_dir(state)
    write_atomic(state / RECORD_NAME, json.dumps(values), "settings of the store", private=True)


def resolve(runtime_dir: Path | None, env: Mapping[str, str] | None) -> StoreSettings:
    """Return the settings of the running peer, or else those that a peer started now would have."""
    runtime = locate_runtime_dir(env, runtime_dir)[0]
    state = state_dir(runtime, env)
    if not is_listening(runtime):
        return StoreSettings.of(state, load_config(env=env))
    path = state / RECORD_NAME
    if not path.exists():
        return StoreSettings.of(state, PeerConfig())
    try:
        values = read_json(path, "record of the store's settings")
        if values["format"] == FORMAT:
            return StoreSettings(Path(values["directory"]), int(values["max_bytes"]), state)
    except (ConfigError, KeyError, TypeError, ValueError):
        pass
    raise ConfigError(f"{path} is damaged or from another release. Run `frogzmq peer --restart`.")
