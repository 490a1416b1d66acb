"""Installs the hooks that the launcher has asked for, in a Python process that is starting."""

from __future__ import annotations

import os

from frogzmq.programs import backend, team
from frogzmq.programs.hooks import HOOKS_VARIABLE, Hooks
from frogzmq.programs.imports import patch_after_import
from frogzmq.programs.refusals import refuse_torchrun


def install() -> None:
    text = os.environ.get(HOOKS_VARIABLE)
    if not text:
        return
    hooks = Hooks.decode(text)
    patches = team.patches(hooks) if hooks.mode == "team" else backend.PATCHES
    patch_after_import({**patches, "torch.distributed.launcher.api": refuse_torchrun})
