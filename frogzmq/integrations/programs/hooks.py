"""Which hooks a program gets. This travels from the command line to all of its processes, as JSON."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, NamedTuple

from frogzmq.errors import ConfigError

HOOKS_VARIABLE = "FROGZMQ_HOOKS"
STARTS_VARIABLE = "FROGZMQ_STARTS"
SYNC_OUTPUT_VARIABLE = "FROGZMQ_SYNC_OUTPUT"
UNSYNCHRONIZED_FILE = "sync-abandoned"  # in a job's directory, once it has given up synchronizing


class Hooks(NamedTuple):
    """The option ``--team`` with its flags, or ``--as-backend``."""

    mode: Literal["team", "backend"]
    checkpoint: str = ""  #: The directory that holds the team's checkpoint. Empty for the program's own.
    exchange: str = "exact"
    sync_every: int = 0  #: With DiLoCo, the inner steps per outer step.
    whole_batches: bool | None = None
    alone: str = "continue"
    follow: bool = True
    command: str = ""  #: A digest of the program, its arguments and its configuration files.
    seed: int | None = None  #: Without ``--seed``, it is None until the local launcher has chosen it.
    batches_per_step: int = 1  #: The factor for a Lightning program's gradient accumulation.
    checkpoint_interval: float | None = None  #: In seconds. None for the default.
    broadcast_buffers: bool = False

    @classmethod
    def decode(cls, text: str) -> Hooks:
        """Parse the result of ``encode``. Any other text raises ``ConfigError``."""
        try:
            return cls(**json.loads(text))
        except (TypeError, ValueError):
            raise ConfigError(f"{text[:200]!r} does not describe --team or --as-backend.") from None

    def encode(self) -> str:
        return json.dumps(self._asdict())

    @property
    def batch_flags(self) -> list[str]:
        """The flags that change the global batch, and therefore count as arguments of the program."""
        return [f"--batches-per-step={self.batches_per_step}"] if self.batches_per_step > 1 else []

    def variables(self, env: Mapping[str, str]) -> dict[str, str]:
        """Return what must be added to ``env`` for a process and its children to install the hooks."""
        return {HOOKS_VARIABLE: self.encode(), "PYTHONPATH": startup_path(env)}


def startup_path(env: Mapping[str, str]) -> str:
    """Return the ``PYTHONPATH`` with which Python runs our ``sitecustomize``."""
    search_path = [os.fspath(Path(__file__).with_name("startup")), env.get("PYTHONPATH", "")]
    return os.pathsep.join(filter(None, search_path))
