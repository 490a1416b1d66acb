"""Registers the ``frogzmq`` backend with torch.

This module is cheap to import. The rest of the backend is imported when the first group is created.
docs/reference/patches.md lists what frogzmq replaces in torch, and when.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from frogzmq.backend import NAME, backend_names, caller_local, lone_ranks, torch_version

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def register(*, is_autoload: bool = False) -> None:
    """Register the backend and the ``frogzmq://`` init method. Calling this again is harmless.

    With ``is_autoload``, the program has only imported torch and may never use frogzmq. Whatever can wait
    for the first group is then skipped, unless a frogzmq launcher has started the program.
    """
    import torch.distributed as dist

    if not dist.is_available():
        return
    if NAME.upper() not in dist.Backend._plugins:
        # `_create` corrects these devices. Naming others here would make frogzmq their default backend.
        dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])
    if not torch_version.is_supported():
        return  # `_create` reports this, so that programs that do not use frogzmq are unaffected
    _register_rendezvous()
    if is_autoload and not _has_frogzmq_launcher():
        return
    _prevent_group_leak()
    env = lone_ranks.launcher_environment()
    if "FROGZMQ_STORE" in env and env.get("WORLD_SIZE", "1") != "1":
        lone_ranks.watch()


def _has_frogzmq_launcher() -> bool:
    # This reads os.environ directly because importing `config` would load pydantic.
    return "FROGZMQ_STORE" in os.environ or "FROGZMQ_NNODES" in os.environ  # noqa: TID251


def _prevent_group_leak() -> None:
    """Import ``torch.distributed.nn`` early, so that ``destroy_process_group`` can free the default group.

    The functions in that module capture the default group at import time, as a default argument. Creating an
    optimizer imports the module, and most scripts do so after ``init_process_group``. The group is then never
    freed: its memory stays allocated and Gloo's threads outlive the interpreter, which occasionally aborts a
    finished job with SIGABRT.
    """
    if not import_module("torch.distributed").is_initialized():
        with suppress(ImportError):
            import_module("torch.distributed.nn")


@cache
def _register_rendezvous() -> None:
    # Use import_module, because the package also has a function named `rendezvous` that shadows the module.
    rendezvous: Any = import_module("torch.distributed.rendezvous")
    with suppress(RuntimeError):  # It is already registered if frogzmq was reloaded.
        rendezvous.register_rendezvous_handler(NAME, _frogzmq_url_handler)
    # These cannot be deferred: torch opens the store before it calls the backend, and a process may receive a
    # launcher's variables at any time. If the private names are gone, torch's own store at MASTER_ADDR works.
    handlers = getattr(rendezvous, "_rendezvous_handlers", {})
    if "env" in handlers:
        handlers["env"] = partial(_env_url_handler, handlers["env"])
    if hasattr(rendezvous, "_create_c10d_store"):
        rendezvous._create_c10d_store = partial(_open_store, rendezvous._create_c10d_store)


def _frogzmq_url_handler(url: str, **kwargs: Any) -> Any:
    from frogzmq.backend.rendezvous.init_method import rendezvous_by_name

    return rendezvous_by_name(url, **kwargs)


def _env_url_handler(original: Any, url: str, **kwargs: Any) -> Any:
    lone_ranks.check_rank_is_visible(url)
    if not _has_frogzmq_launcher():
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
    from frogzmq.devices.accelerator import available_accelerator

    # Probe for a GPU only now, because a process that forks after the probe cannot use CUDA in the child.
    # ShardedTensor and others place tensors on the registered devices, so those must exist.
    accelerator = available_accelerator()
    devices = ["cpu"] if accelerator is None else ["cpu", accelerator.type]
    torch.distributed.Backend.backend_capability[NAME] = devices
    _prevent_group_leak()
    return create_group(options, pg_options)
