"""Runs a Lightning `Trainer` as a member of a `Team`. It supports `lightning` and `pytorch_lightning`."""

from __future__ import annotations

from frogzmq.integrations.launchers import hide_launcher
from frogzmq.integrations.lightning.cli import register_strategy
from frogzmq.integrations.lightning.packages import require_lightning
from frogzmq.integrations.lightning.strategy import TeamStrategy

__all__ = ["TeamStrategy"]

require_lightning()
hide_launcher()
register_strategy(TeamStrategy)
