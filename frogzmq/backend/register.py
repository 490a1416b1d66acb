"""Tell torch that the backend ``frogzmq`` exists. Light: the rest is imported when a group is made."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any

from frogzmq.backend import NAME, names, seen_in

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def register() -> None:
    """Register the backend for cpu and cuda; nothing where it is, or torch has no distributed."""
    import torch.distributed as dist

    if not dist.is_available() or NAME.upper() in dist.Backend._plugins:
        return
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])
    _register_meeting()
    if not hasattr(dist, "set_timeout"):
        _have_torch_ask_groups()
    if not dist.is_initialized():
        _keep_groups_mortal()


def _have_torch_ask_groups() -> None:
    """Let ``monitored_barrier`` and ``_set_pg_timeout`` reach groups that can do it.

    In torch 2.13 they go by names and classes, and refuse or ignore all but Gloo and NCCL. From 2.14 on they
    ask the group. Here only groups of ours are asked; all others go the old way.
    """
    import torch.distributed as dist

    c10d = dist.distributed_c10d

    def ours(group: Any) -> Any:
        group = group or c10d._get_default_group()
        return group if type(group).__module__.startswith("frogzmq.") else None

    barrier = c10d.monitored_barrier
    set_timeout = c10d._set_pg_timeout

    @wraps(barrier)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        able = ours(group)
        run = partial(barrier, group) if able is None else able.monitored_barrier
        run(timeout, wait_all_ranks)

    @wraps(set_timeout)
    def _set_pg_timeout(timeout: Any, group: Any = None) -> None:
        able = ours(group)
        if able is None:
            set_timeout(timeout, group)
        else:
            able.set_timeout(timeout)

    c10d.monitored_barrier = dist.monitored_barrier = monitored_barrier
    c10d._set_pg_timeout = _set_pg_timeout


def _keep_groups_mortal() -> None:
    """Have ``destroy_process_group`` free the group of a script with an optimizer.

    Functions of ``torch.distributed.nn`` have the default group of the moment of import as an argument's
    default. An optimizer imports it, in most scripts after ``init_process_group``. Then the group never ends:
    its memory stays, and Gloo's threads outlive Python, which now and then ends a finished job with SIGABRT.
    """
    with suppress(ImportError):
        import_module("torch.distributed.nn")


def _register_meeting() -> None:
    """Teach torch ``frogzmq://``, and ``env://`` to use the store of a launcher of ours.

    For the latter torch has no public way. Where its table is another one, ``env://`` is torch's own, which
    works too: MASTER_ADDR and MASTER_PORT are set.
    """
    rendezvous = import_module("torch.distributed.rendezvous")  # the package has a function of that name
    handlers = getattr(rendezvous, "_rendezvous_handlers", {})
    if NAME not in handlers:
        rendezvous.register_rendezvous_handler(NAME, _meet_by_name)
    if "env" in handlers:
        handlers["env"] = partial(_meet_by_environment, handlers["env"])
    opens = getattr(rendezvous, "_create_c10d_store", None)  # for env:// and tcp://
    if opens is not None:
        rendezvous.__dict__["_create_c10d_store"] = partial(_open_store, opens)


def _meet_by_name(url: str, **more: Any) -> Any:
    from frogzmq.backend.rendezvous.init_method import meet_by_name

    return meet_by_name(url, **more)


def _meet_by_environment(original: Any, url: str, **more: Any) -> Any:
    # Only then are our modules needed; reading `config` would load pydantic.
    if "FROGZMQ_STORE" not in os.environ and "FROGZMQ_NNODES" not in os.environ:  # noqa: TID251
        return original(url, **more)
    from frogzmq.backend.rendezvous.init_method import meet_by_environment

    return meet_by_environment(original, url, **more)


def _open_store(original: Any, *args: Any, **more: Any) -> Any:
    """Open the store of a master address; where the group is to be ours, without torch's way of waiting."""
    backend = str(seen_in("init_process_group", "backend"))
    if not any(name in backend for name in names):
        return original(*args, **more)
    from frogzmq.backend.rendezvous.init_method import open_store

    return open_store(*args, **more)


def _create(options: Any, pg_options: object) -> ProcessGroup:
    """torch's call for a new group (``_DistributedBackendOptions``, whatever the user gave)."""
    import torch

    from frogzmq.backend.create import create_group

    # Only now may a GPU be asked for: a process that forks later could not use it.
    if not torch.cuda.is_available():  # else ShardedTensor, for one, puts its tensors where there is nothing
        torch.distributed.Backend.backend_capability[NAME] = ["cpu"]
    return create_group(options, pg_options)
