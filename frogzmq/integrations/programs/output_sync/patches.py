"""Synchronizes after torch's barriers and sharded saves. Every process of the job imports this module."""

from __future__ import annotations

import atexit
import errno
import os
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache, partial, wraps
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

from frogzmq.errors import FrogError
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE
from frogzmq.integrations.programs.imports import Patch, replace_in_torch
from frogzmq.integrations.programs.job_paths import translating_paths

if TYPE_CHECKING:
    from frogzmq.integrations.programs.output_sync.exchange import Synchronizer
    from frogzmq.integrations.programs.output_sync.returned import ReturnedCopies

Function = Callable[..., Any]

_DECLINED = -(1 << 20)  # outweighs all other ranks in a sum


class _Declined(Exception):
    """Another rank has called this barrier in a way that cannot synchronize."""


def _count(group: Any, value: int) -> tuple[Any, Any]:
    """Begin to add up a value over the ranks. Return the tensor and the operation."""
    import torch
    import torch.distributed as dist

    with torch.inference_mode(False):  # Gloo's threads cannot write to an inference tensor
        count = torch.tensor([value], device=dist.distributed_c10d._get_object_coll_device(group))
        return count, dist.all_reduce(count, group=group, async_op=True)


def _gather(group: Any, text: str) -> list[str]:
    """Return the text of each global rank. If all are empty, this takes one small all-reduce."""
    import torch
    import torch.distributed as dist

    count, work = _count(group, int(bool(text)))
    work.wait()
    if count.item() < 0:
        raise _Declined
    pairs = [(0, "")] * dist.get_world_size()
    if count.item():
        with torch.inference_mode(False):
            dist.all_gather_object(pairs, (dist.get_rank(), text), group)
    return [text for _, text in sorted(pairs)]


def _own_device(group: Any, device_ids: list[int] | None) -> AbstractContextManager[object]:
    """NCCL needs another GPU for each rank, also in a program that never calls ``set_device``."""
    import torch
    import torch.distributed as dist

    if torch.device(dist.distributed_c10d._get_object_coll_device(group)).type != "cuda":
        return nullcontext()
    if device_ids:
        return torch.cuda.device(device_ids[0])
    local_rank = int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count()
    bound = (group or dist.distributed_c10d._get_default_group()).bound_device_id
    return torch.cuda.device(bound or torch.cuda.current_device() or local_rank)


_synchronizers: dict[tuple[int, int], Synchronizer] = {}  # by rank and world size


def _synchronizer(group: Any) -> Synchronizer:
    """Return this rank's part. The first call is a collective."""
    import torch.distributed as dist

    from frogzmq.base.types import PeerId
    from frogzmq.fabric.client.store import StoreClient
    from frogzmq.fabric.config import WORKER_JOB_VARIABLE
    from frogzmq.fabric.store.disk import Store
    from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
    from frogzmq.integrations.programs.output_sync.exchange import Synchronizer

    position = dist.get_rank(), dist.get_world_size()
    if position not in _synchronizers:
        client, store = StoreClient(), Store.of_peer()
        atexit.register(client.close)
        atexit.register(store.close)
        peers = list(map(PeerId, _gather(group, client.peer)))
        job = Path(os.environ[WORKER_JOB_VARIABLE])
        directory = SyncedDirectory(job, os.environ[SYNC_OUTPUT_VARIABLE], store)
        _synchronizers[position] = Synchronizer(directory, client, peers, dist.get_rank())
    return _synchronizers[position]


def _synchronize(group: Any, device_ids: list[int] | None = None) -> None:
    with _own_device(group, device_ids), suppress(_Declined):
        if os.environ[SYNC_OUTPUT_VARIABLE]:
            synchronizer = _synchronizer(group)
            synchronizer.run(partial(_gather, group))
            if synchronizer.outdated:
                _explain_missing_files(synchronizer)
        _returned_copies().remove_outdated(partial(_gather, group))
        if _returned_copies().outdated:
            _explain_missing_files(_returned_copies())


@cache
def _returned_copies() -> ReturnedCopies:
    from frogzmq.fabric.config import WORKER_JOB_VARIABLE
    from frogzmq.integrations.programs.output_sync.returned import ReturnedCopies

    return ReturnedCopies(Path(os.environ[WORKER_JOB_VARIABLE]))


@cache
def _explain_missing_files(copies: Synchronizer | ReturnedCopies) -> None:
    """Give the cause if this process opens a file that has not arrived."""

    def check(event: str, args: tuple[Any, ...]) -> None:
        if event == "open" and not isinstance(args[0], int) and not args[2] & os.O_CREAT:
            path = os.path.abspath(os.fsdecode(args[0]))
            if path in copies.outdated and not os.path.lexists(path):
                cause = f"Another machine has written this file. {copies.problem} No such file here"
                raise FileNotFoundError(errno.ENOENT, cause, os.fspath(args[0]))

    sys.addaudithook(check)


def _has_all_ranks(group: Any) -> bool:
    import torch.distributed as dist

    if SYNC_OUTPUT_VARIABLE not in os.environ or not dist.is_initialized():
        return False
    return 1 < dist.get_world_size(group) == dist.get_world_size() and dist.get_backend(group) != "fake"


def _stops_program() -> bool:
    """Return False in a thread, as of ``async_save``, and in an exit handler, which can start no threads."""
    return threading.current_thread() is threading.main_thread() and threading.main_thread().is_alive()


def _synchronizing_barrier(stock: Function) -> Function:
    parameters = signature(stock)

    @wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        group, device_ids = arguments.get("group"), arguments.get("device_ids")
        result = stock(*args, **kwargs)
        if not _has_all_ranks(group):
            return result
        if _stops_program() and not arguments.get("async_op"):
            _synchronize(group, device_ids)
            return result
        # Other ranks may have called the same barrier plainly, and now wait for this one in `_gather`.
        with _own_device(group, device_ids):
            _, work = _count(group, _DECLINED)
        if result is not None:
            return _JointWork(result, work)
        work.wait()
        return None

    return call


class _JointWork:
    """An asynchronous barrier, and the all-reduce that follows it."""

    def __init__(self, barrier: Any, count: Any) -> None:
        self._barrier = barrier
        self._count = count

    def __getattr__(self, name: str) -> Any:
        return getattr(self._barrier, name)

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        self._count.wait(*args, **kwargs)
        return self._barrier.wait(*args, **kwargs)


def _synchronizing_save(stock: Function) -> Function:
    parameters = signature(stock)

    @wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        group, writer = arguments.get("process_group"), arguments["storage_writer"]
        if arguments.get("no_dist") or not _stops_program() or not _has_all_ranks(group):
            return stock(*args, **kwargs)
        if not os.environ[SYNC_OUTPUT_VARIABLE]:  # the job has returned files, but no output
            result = stock(*args, **kwargs)
            _synchronize(group)
            return result
        with _own_device(group, None):
            synchronizer = _synchronizer(group)
        synchronizer.mark_incomplete(True)
        with (
            _sharing_shards(writer, group)
            if getattr(writer, "enable_consolidation", False)
            else nullcontext()
        ):
            result = stock(*args, **kwargs)
        synchronizer.mark_incomplete(False)
        _synchronize(group)
        return result

    return call


def _sharing_shards(writer: Any, group: Any) -> AbstractContextManager[None]:
    """Synchronize during a save whose first rank joins all ranks' files before it returns."""
    stock, stock_finish = writer.write_data, writer.finish

    def write_data(*args: Any, **kwargs: Any) -> Any:
        try:
            (future := stock(*args, **kwargs)).wait()
            return future
        finally:  # the other ranks learn of an error only later
            _count(group, 0)[1].wait()
            _synchronize(group)

    def finish(*args: Any, **kwargs: Any) -> Any:
        if problem := _synchronizer(group).problem:
            raise FrogError(f"{problem} The consolidated checkpoint would lack the other machines' shards.")
        return stock_finish(*args, **kwargs)

    return replaced(writer, write_data=write_data, finish=finish)


def _patch_torch(torch: Any) -> None:
    if not torch.distributed.is_available():
        return
    replace_in_torch("barrier", _synchronizing_barrier)
    replace_in_torch("monitored_barrier", _synchronizing_barrier)
    replace_in_torch("broadcast_object_list", translating_paths)


def _patch_checkpoints(package: Any) -> None:
    """Wrap ``save``, but exempt the process of ``async_save``. If torch renames their modules, this fails."""
    saver = package.state_dict_saver
    saver._save_state_dict = _synchronizing_save(saver._save_state_dict)
    process = package._async_process_executor._AsyncCheckpointProcess
    stock = process._checkpointing_subprocess

    @wraps(stock)
    def run(*args: Any) -> None:
        del os.environ[SYNC_OUTPUT_VARIABLE]
        stock(*args)

    process._checkpointing_subprocess = staticmethod(run)


PATCHES: dict[str, Patch] = {"torch": _patch_torch, "torch.distributed.checkpoint": _patch_checkpoints}
