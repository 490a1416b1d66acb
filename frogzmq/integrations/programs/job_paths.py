"""Translates absolute paths from other workers, on which a project has another working directory."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import wraps
from pathlib import PurePath
from typing import Any

from frogzmq.integrations.programs.imports import Patch

# A project's home, or the directory that each job had before there were homes.
_WORKING_DIRECTORY = re.compile(
    r".*[/\\](homes[/\\][0-9a-f]{9}-\d+|jobs[/\\][0-9a-f]{6,32})[/\\]work(?=[/\\]|$)"
)


def _working_directory() -> str:
    from frogzmq.fabric.config import WORKER_JOB_VARIABLE, job_files_dir

    return os.path.realpath(job_files_dir(os.environ[WORKER_JOB_VARIABLE]))


def _local_path(kind: Callable[[str], object], rest: str) -> object:
    return kind(_working_directory() + rest.replace("/", os.sep))


class _PortablePath:
    """A path that is unpickled as the same place in the receiver's working directory."""

    def __init__(self, kind: Callable[[str], object], rest: str) -> None:
        self._arguments = kind, rest

    def __reduce__(self) -> tuple[Any, ...]:
        return _local_path, self._arguments


def translating_paths(broadcast: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``broadcast_object_list``, with which Lightning gives all ranks the first one's directories."""

    def portable(item: Any, root: str) -> Any:
        if (type(item) is str or isinstance(item, PurePath)) and f"{item}{os.sep}".startswith(root + os.sep):
            return _PortablePath(type(item), str(item).removeprefix(root).replace(os.sep, "/"))
        return item

    @wraps(broadcast)
    def call(object_list: list[Any], *args: Any, **kwargs: Any) -> Any:
        root = _working_directory()
        sent = [portable(item, root) for item in object_list]
        if not any(isinstance(item, _PortablePath) for item in sent):
            return broadcast(object_list, *args, **kwargs)
        result = broadcast(sent, *args, **kwargs)
        for index, item in enumerate(sent):
            if not isinstance(item, _PortablePath):
                object_list[index] = item
        return result

    return call


def _relocate(value: Any, root: str) -> Any:
    """Move the paths in a callback's state to ``root``. The best models' paths are keys."""
    if isinstance(value, dict):
        return {_relocate(key, root): _relocate(item, root) for key, item in value.items()}
    if isinstance(value, str) and (match := _WORKING_DIRECTORY.match(value)):
        return root + re.sub(r"[/\\]", lambda _: os.sep, value[match.end() :])
    return value


def _patch_lightning(module: Any) -> None:
    """Lightning forgets the best models if a checkpoint's directory differs from the callback's."""
    stock = module.ModelCheckpoint.load_state_dict

    @wraps(stock)
    def load_state_dict(callback: Any, state_dict: dict[str, Any]) -> None:
        # Without synchronization, every rank's callback has the first rank's directory.
        match = _WORKING_DIRECTORY.match(str(callback.dirpath))
        stock(callback, _relocate(state_dict, match[0] if match else _working_directory()))

    module.ModelCheckpoint.load_state_dict = load_state_dict


PATCHES: dict[str, Patch] = {
    "lightning.pytorch.callbacks.model_checkpoint": _patch_lightning,
    "pytorch_lightning.callbacks.model_checkpoint": _patch_lightning,
}
