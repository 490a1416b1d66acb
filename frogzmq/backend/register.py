"""Registers the ``frogzmq`` backend with torch.

This module is cheap to import. The rest of the backend is imported when the first group is created.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any

from frogzmq.backend import NAME, backend_names, caller_local, lone_ranks, torch_version
from frogzmq.errors import ConfigError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def register() -> None:
    """Register the backend for tensors on the CPU and on accelerators.

    Does nothing if the backend is already registered or ``torch.distributed`` is unavailable.
    """
    import torch.distributed as dist

    if not dist.is_available() or NAME.upper() in dist.Backend._plugins:
        return
    # `_create` corrects these devices. Naming others here would make frogzmq their default backend.
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])
    if not torch_version.is_supported():
        return  # `_create` reports this, so that programs that do not use frogzmq are unaffected
    _register_rendezvous()
    env = lone_ranks.launcher_environment()
    if "FROGZMQ_STORE" in env and env.get("WORLD_SIZE", "1") != "1":
        lone_ranks.watch()
    if not hasattr(dist, "set_timeout"):
        _patch_barrier_and_timeout()
    if not dist.is_initialized():
        _prevent_group_leak()


def _patch_barrier_and_timeout() -> None:
    """Wrap torch's ``monitored_barrier`` and ``_set_pg_timeout`` so that they work with frogzmq groups.

    Before torch 2.14, these functions reject or ignore every backend except Gloo and NCCL.
    torch 2.14 and later delegate to the group. The wrappers delegate only to frogzmq groups and call the
    original function for all others.
    """
    import torch.distributed as dist

    c10d = dist.distributed_c10d

    def as_frogzmq_group(group: Any) -> Any:
        group = group or c10d._get_default_group()
        return group if type(group).__module__.startswith("frogzmq.") else None

    barrier = c10d.monitored_barrier
    set_timeout = c10d._set_pg_timeout

    @wraps(barrier)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        frogzmq_group = as_frogzmq_group(group)
        run = partial(barrier, group) if frogzmq_group is None else frogzmq_group.monitored_barrier
        run(timeout, wait_all_ranks)

    @wraps(set_timeout)
    def _set_pg_timeout(timeout: Any, group: Any = None) -> None:
        frogzmq_group = as_frogzmq_group(group)
        if frogzmq_group is None:
            set_timeout(timeout, group)
        else:
            frogzmq_group.set_timeout(timeout)

    c10d.monitored_barrier = dist.monitored_barrier = monitored_barrier
    c10d._set_pg_timeout = _set_pg_timeout


def _prevent_group_leak() -> None:
    """Import ``torch.distributed.nn`` early, so that ``destroy_process_group`` can free the default group.

    The functions in that module capture the default group at import time, as a default argument. Creating an
    optimizer imports the module, and most scripts do so after ``init_process_group``. The group is then never
    freed: its memory stays allocated and Gloo's threads outlive the interpreter, which occasionally aborts a
    finished job with SIGABRT.
    """
    with suppress(ImportError):
        import_module("torch.distributed.nn")


def _register_rendezvous() -> None:
    """Register the ``frogzmq://`` init method, and make ``env://`` use the store of a frogzmq launcher.

    torch has no public API for overriding ``env://``, so this patches its private handler table. If that
    table is missing, torch's own ``env://`` is used. That works too, because the launcher sets MASTER_ADDR
    and MASTER_PORT.
    """
    # Use import_module, because the package also has a function named `rendezvous` that shadows the module.
    rendezvous = import_module("torch.distributed.rendezvous")
    handlers = getattr(rendezvous, "_rendezvous_handlers", {})
    if NAME not in handlers:
        rendezvous.register_rendezvous_handler(NAME, _frogzmq_url_handler)
    if "env" in handlers:
        handlers["env"] = partial(_env_url_handler, handlers["env"])
    create_store = getattr(rendezvous, "_create_c10d_store", None)  # torch calls this for env:// and tcp://.
    if create_store is not None:
        rendezvous.__dict__["_create_c10d_store"] = partial(_open_store, create_store)


def _frogzmq_url_handler(url: str, **kwargs: Any) -> Any:
    from frogzmq.backend.rendezvous.init_method import rendezvous_by_name

    return rendezvous_by_name(url, **kwargs)


def _env_url_handler(original: Any, url: str, **kwargs: Any) -> Any:
    if "RANK" in lone_ranks.hidden_variables and "RANK" not in os.environ and "rank=" not in url:  # noqa: TID251
        raise ConfigError(f"init_process_group() cannot find this process's rank. {lone_ranks.HIDDEN_ADVICE}")
    # Import the rest of frogzmq only under a frogzmq launcher. This reads os.environ directly because
    # importing `config` would load pydantic.
    if "FROGZMQ_STORE" not in os.environ and "FROGZMQ_NNODES" not in os.environ:  # noqa: TID251
        return original(url, **kwargs)
    from frogzmq.backend.rendezvous.init_method import rendezvous_from_env

    return rendezvous_from_env(original, url, **kwargs)


def _open_store(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Open the ``TCPStore`` at the master address. For frogzmq groups, avoid torch's uninterruptible wait."""
    backend = str(caller_local("init_process_group", "backend"))
    if not any(name in backend for name in backend_names):
        return original(*args, **kwargs)
    from frogzmq.backend.rendezvous.init_method import open_store

    return open_store(*args, **kwargs)


def _create(options: Any, pg_options: object) -> ProcessGroup:
    """Create a group. torch calls this with its ``_DistributedBackendOptions`` and the user's options."""
    torch_version.require_supported()  # before the imports, which would fail
    import torch

    from frogzmq.backend.create import create_group
    from frogzmq.tensors.accelerator import available_accelerator

    # Probe for a GPU only now, because a process that forks after the probe cannot use CUDA in the child.
    # ShardedTensor and others place tensors on the registered devices, so those must exist.
    accelerator = available_accelerator()
    devices = ["cpu"] if accelerator is None else ["cpu", accelerator.type]
    torch.distributed.Backend.backend_capability[NAME] = devices
    return create_group(options, pg_options)
