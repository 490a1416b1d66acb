"""Synchronizes after torch's barriers and sharded saves. Every process of the job imports this module."""

from __future__ import annotations

import atexit
import os
import re
import threading
from collections.abc import Callable
from functools import cache, partial, wraps
from inspect import signature
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE
from frogzmq.integrations.programs.imports import Patch, replace_in_torch

if TYPE_CHECKING:
    from frogzmq.integrations.programs.output_sync.exchange import Synchronizer

Function = Callable[..., Any]


def _job_directory() -> Path:
    from frogzmq.fabric.config import WORKER_JOB_VARIABLE

    return Path(os.environ[WORKER_JOB_VARIABLE])


def _gather(group: Any, text: str) -> list[str]:
    """Return the text of each global rank. If all are empty, this takes one small all-reduce."""
    import torch
    import torch.distributed as dist

    count = torch.tensor([int(bool(text))], device=dist.distributed_c10d._get_object_coll_device(group))
    dist.all_reduce(count, group=group)
    pairs = [(0, "")] * dist.get_world_size()
    if count.item():
        dist.all_gather_object(pairs, (dist.get_rank(), text), group)
    return [text for _, text in sorted(pairs)]


@cache
def _synchronizer(rank: int, size: int) -> Synchronizer:
    from frogzmq.base.types import PeerId
    from frogzmq.fabric.client.store import StoreClient
    from frogzmq.fabric.store.disk import Store
    from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
    from frogzmq.integrations.programs.output_sync.exchange import Synchronizer

    client, store = StoreClient(), Store.of_peer()
    atexit.register(client.close)
    atexit.register(store.close)
    directory = SyncedDirectory(_job_directory(), os.environ[SYNC_OUTPUT_VARIABLE], store)
    return Synchronizer(directory, client, list(map(PeerId, _gather(None, client.peer))), rank)


def _blocks_all_ranks(group: Any) -> bool:
    import torch.distributed as dist

    # `async_save` runs in another thread, or in another process, while the program keeps writing.
    if threading.current_thread() is not threading.main_thread() or SYNC_OUTPUT_VARIABLE not in os.environ:
        return False
    if not threading.main_thread().is_alive():  # an exit handler can start no threads
        return False
    return dist.is_initialized() and 1 < dist.get_world_size(group) == dist.get_world_size()


def _synchronizing(stock: Function, *, is_save: bool = False) -> Function:
    """Wrap a function that returns once all ranks of its group have finished writing."""
    import torch.distributed as dist

    parameters = signature(stock)

    @wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        group = arguments.get("process_group" if is_save else "group")
        if arguments.get("async_op") or arguments.get("no_dist") or not _blocks_all_ranks(group):
            return stock(*args, **kwargs)
        position = dist.get_rank(), dist.get_world_size()
        if is_save:
            _synchronizer(*position).mark_incomplete(True)
        result = stock(*args, **kwargs)
        if is_save:
            _synchronizer(*position).mark_incomplete(False)
        _synchronizer(*position).run(partial(_gather, group))
        return result

    return call


def _as_local_path(item: Any) -> Any:
    """Translate an absolute path into another worker's working directory. Anything else stays as it is."""
    from frogzmq.fabric.config import JOB_WORK_DIRECTORY

    job = _job_directory()
    pattern = rf"(?:\w:)?/.*/{job.name}/{JOB_WORK_DIRECTORY}(/.*|)"
    if isinstance(item, str | PurePath) and (match := re.fullmatch(pattern, str(item).replace("\\", "/"))):
        return type(item)(os.path.realpath(job / JOB_WORK_DIRECTORY) + match[1].replace("/", os.sep))
    return item


def _translating_paths(broadcast: Function) -> Function:
    @wraps(broadcast)
    def call(object_list: list[Any], *args: Any, **kwargs: Any) -> None:
        broadcast(object_list, *args, **kwargs)
        object_list[:] = map(_as_local_path, object_list)

    return call


def _patch_lightning(module: Any) -> None:
    """Translate the path of the best model, which a checkpoint has from rank 0."""
    stock = module.ModelCheckpoint.load_state_dict

    def load_state_dict(callback: Any, state_dict: dict[str, Any]) -> None:
        stock(callback, state_dict)
        callback.best_model_path = _as_local_path(callback.best_model_path)

    module.ModelCheckpoint.load_state_dict = load_state_dict


def _patch_torch(torch: Any) -> None:
    replace_in_torch("barrier", _synchronizing)
    replace_in_torch("monitored_barrier", _synchronizing)
    replace_in_torch("broadcast_object_list", _translating_paths)


def _patch_save(module: Any) -> None:
    module._save_state_dict = _synchronizing(module._save_state_dict, is_save=True)


def _exempt_background_process(module: Any) -> None:
    stock = module._AsyncCheckpointProcess._checkpointing_subprocess

    @wraps(stock)
    def run(*args: Any) -> None:
        del os.environ[SYNC_OUTPUT_VARIABLE]
        stock(*args)

    module._AsyncCheckpointProcess._checkpointing_subprocess = staticmethod(run)


PATCHES: dict[str, Patch] = {
    "torch": _patch_torch,
    "torch.distributed.checkpoint.state_dict_saver": _patch_save,
    "torch.distributed.checkpoint._async_process_executor": _exempt_background_process,
    "lightning.pytorch.callbacks.model_checkpoint": _patch_lightning,
    "pytorch_lightning.callbacks.model_checkpoint": _patch_lightning,
}
