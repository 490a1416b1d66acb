"""A `torch.distributed` backend for machines connected peer to peer over ZeroMQ.

Importing this package loads neither torch nor zmq. If torch is already loaded, the import registers the
`frogzmq` backend. Otherwise torch registers it at the end of `import torch`, through an entry point.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
import warnings
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

from frogzmq import pickles

if TYPE_CHECKING:
    from frogzmq.algorithms.replica_sync import keep_in_sync
    from frogzmq.backend.receipts import compare_fingerprints, compare_receipts, fingerprint, receipts
    from frogzmq.backend.rendezvous.init_method import num_nodes_waiting
    from frogzmq.client.options import Options
    from frogzmq.errors import (
        ConfigError,
        ContentNotFound,
        DeadlineExceeded,
        DuplicateIdentity,
        FrogError,
        GroupBroken,
        IntegrityError,
        InternalError,
        Mismatch,
        PeerUnreachable,
        RankLost,
        StoreFull,
        VersionMismatch,
        WireError,
    )
    from frogzmq.fabric.client.client import Client
    from frogzmq.fabric.client.progress import stats
    from frogzmq.fabric.client.script_metrics import log
    from frogzmq.team.state.best import BestWeights
    from frogzmq.team.state.checkpoint import Checkpoint
    from frogzmq.team.team import Team

__version__ = "0.14.0"
_imported_at = time.time()  # a file that has changed since then was written while the script was running

__all__ = [
    "BestWeights",
    "Checkpoint",
    "Client",
    "ConfigError",
    "ContentNotFound",
    "DeadlineExceeded",
    "DuplicateIdentity",
    "FrogError",
    "GroupBroken",
    "IntegrityError",
    "InternalError",
    "Mismatch",
    "Options",
    "PeerUnreachable",
    "RankLost",
    "StoreFull",
    "Team",
    "VersionMismatch",
    "WireError",
    "__version__",
    "compare_fingerprints",
    "compare_receipts",
    "fingerprint",
    "install",
    "keep_in_sync",
    "log",
    "num_nodes_waiting",
    "receipts",
    "register",
    "stats",
]

# The module that defines each lazily imported name. All other names come from `frogzmq.errors`.
_LAZY_MODULES = {
    "BestWeights": "frogzmq.team.state.best",
    "Checkpoint": "frogzmq.team.state.checkpoint",
    "Client": "frogzmq.fabric.client.client",
    "Options": "frogzmq.client.options",
    "Team": "frogzmq.team.team",
    "compare_fingerprints": "frogzmq.backend.receipts",
    "compare_receipts": "frogzmq.backend.receipts",
    "fingerprint": "frogzmq.backend.receipts",
    "keep_in_sync": "frogzmq.algorithms.replica_sync",
    "log": "frogzmq.fabric.client.script_metrics",
    "num_nodes_waiting": "frogzmq.backend.rendezvous.init_method",
    "receipts": "frogzmq.backend.receipts",
    "stats": "frogzmq.fabric.client.progress",
}


def register() -> None:
    """Register the `frogzmq` backend with `torch.distributed`.

    This normally happens automatically during `import torch` or `import frogzmq`. Call it if autoloading is
    turned off with `FROGZMQ_AUTOLOAD=0`. It imports torch, and calling it again is harmless.

    Example:
        ```python
        import torch.distributed as dist

        import frogzmq

        frogzmq.register()
        dist.init_process_group("frogzmq")
        ```
    """
    from frogzmq.backend.register import register as register_with_torch

    register_with_torch()


def install(*, as_gloo: bool | None = None) -> None:
    """Register the backend, and optionally use it in place of Gloo in this process.

    Use this for scripts and libraries that hard-code the backend name `"gloo"`. Call it before
    `init_process_group`. It imports torch.

    Args:
        as_gloo: If `True`, the backend name `"gloo"` selects frogzmq. If `False`, it selects torch's own
            Gloo backend again. If `None`, the environment variable `FROGZMQ_AS_GLOO` decides, and nothing
            changes if that is unset. All ranks of a job must use the same setting.

    Raises:
        ConfigError: If `as_gloo` is `None` and `FROGZMQ_AS_GLOO` is not a boolean such as `1` or `0`.

    Example:
        ```python
        frogzmq.install(as_gloo=True)
        dist.init_process_group("gloo")  # runs on frogzmq
        ```
    """
    register()
    if as_gloo is None:
        from frogzmq.fabric.config import as_gloo_from_environment

        as_gloo = as_gloo_from_environment()
    if as_gloo is not None:
        from frogzmq.backend.gloo_alias import install_alias, uninstall_alias

        if as_gloo:
            install_alias()
        else:
            uninstall_alias()


def _register_backend() -> None:
    """Register the backend. This is the ``torch.distributed.backends`` entry point."""
    register()


def _torchrun_handler() -> Any:
    """Return the factory for rendezvous handlers. This is the ``torchrun.handlers`` entry point."""
    from frogzmq.backend.rendezvous.torchrun import FrogRendezvous

    return FrogRendezvous


def _exit(status: object = None, /) -> NoReturn:
    raise status if isinstance(status, SystemExit) else SystemExit(status)


def _reveal_exit_codes() -> None:
    """Let ``sys.exit`` create its exception, as it does from Python 3.12 on, for ``team.launch.exits``."""
    if sys.version_info < (3, 12) and getattr(sys.exit, "__module__", "") == "sys":
        sys.exit = _exit


def _autoload() -> None:
    """Register the backend at the end of ``import torch``. Never raises, as that would fail the import."""
    # Read the environment directly: `config` imports pydantic, which would slow down every `import torch`.
    environ = os.environ  # noqa: TID251
    if environ.get("FROGZMQ_AUTOLOAD", "").strip() == "0":
        return
    try:
        _reveal_exit_codes()  # now, because `sys.exit(main())` looks that up before `main` creates a team
        import_module("frogzmq.backend.thread_setting").watch()
        if environ.get("FROGZMQ_AS_GLOO"):
            install()
        else:
            import_module("frogzmq.backend.register").register(is_autoload=True)
    except Exception as error:
        with contextlib.suppress(Exception):  # warnings may be configured to raise
            warnings.warn(f"Could not set up frogzmq: {error}", RuntimeWarning, stacklevel=2)


def __getattr__(name: str) -> Any:
    """Import a public name on first access, so that ``import frogzmq`` stays lightweight."""
    if name not in (*__all__, "integrations", "store"):
        raise AttributeError(f"module 'frogzmq' has no attribute {name!r}")
    if name in ("integrations", "store"):
        return import_module(f"frogzmq.{name}")
    module = _LAZY_MODULES.get(name, "frogzmq.errors")
    if module.startswith(("frogzmq.algorithms.", "frogzmq.backend.", "frogzmq.team.")):
        import_module("frogzmq.backend.torch_version").require_supported()
    return getattr(import_module(module), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


pickles.register_old_modules()

# If torch is still being imported, it calls `_autoload` itself when it has finished.
if getattr(getattr(sys.modules.get("torch"), "distributed", None), "Backend", None) is not None:
    _autoload()
