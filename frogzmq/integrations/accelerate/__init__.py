"""Runs a training loop that is written for Hugging Face Accelerate as a member of a `Team`.

Importing this module hides a launcher's ranks, so that Accelerate creates no process group.
"""

from __future__ import annotations

from importlib import import_module

from frogzmq.integrations.launchers import hide_launcher
from frogzmq.integrations.turns import patch_main_process_first
from frogzmq.integrations.versions import require_version

require_version("accelerate", (1, 15), "accelerate")
hide_launcher()
patch_main_process_first(import_module("accelerate.state").PartialState)

from frogzmq.integrations.accelerate.accelerator import TeamAccelerator  # noqa: E402  needs the checks above

__all__ = ["TeamAccelerator"]
