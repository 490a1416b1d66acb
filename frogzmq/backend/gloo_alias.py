"""Makes "gloo" an alias for frogzmq, for code that hard-codes that backend name.

The alias is opt-in (``frogzmq.install(as_gloo=True)`` or ``FROGZMQ_AS_GLOO=1``) and reversible. While it is
installed, every "gloo" group created in this process is a frogzmq group. All ranks of a job must make the
same choice, because a rank on real Gloo and a rank on frogzmq never find each other and time out.

torch 2.13 creates Gloo groups by calling the class ``ProcessGroupGloo``, whereas 2.14 looks up a creator
function by name. The alias replaces the class and, if torch has one, the creator function.
"""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import Store
from torch.distributed import distributed_c10d as c10d

from frogzmq.backend import Duration, backend_names, caller_local, to_seconds

GLOO = "gloo"
_REPLACED_NAMES = ("ProcessGroupGloo", "_GLOO_AVAILABLE")
_originals: dict[str, Any] = {}  # The torch objects that were replaced. Empty unless the alias is installed.


def install_alias() -> None:
    """Make the backend name "gloo" create frogzmq groups. Does nothing if the alias is already installed."""
    if _originals:
        return
    backend_names.add(GLOO)
    _originals.update({name: vars(c10d).get(name) for name in _REPLACED_NAMES})
    # torch 2.14 registers Gloo's creator lazily. Force that now, so that every rank has one to replace.
    getattr(dist.Backend, "_ensure_backend_registered", lambda name: None)(GLOO)
    plugins = dist.Backend._plugins
    _originals["plugin"] = plugins.get("GLOO")
    if _originals["plugin"] is not None:
        plugins["GLOO"] = dist.Backend._BackendPlugin(_create, True)
    c10d.__dict__.update(ProcessGroupGloo=_GlooAlias, _GLOO_AVAILABLE=True)


def uninstall_alias() -> None:
    """Restore torch's own Gloo backend. Existing groups are not affected."""
    if not _originals:
        return
    for name in _REPLACED_NAMES:
        if _originals[name] is None:
            delattr(c10d, name)
        else:
            setattr(c10d, name, _originals[name])
    if _originals["plugin"] is not None:
        dist.Backend._plugins["GLOO"] = _originals["plugin"]
    _originals.clear()
    backend_names.discard(GLOO)


def _create(options: Any, pg_options: object) -> Any:
    from frogzmq.backend.create import create_group

    # torch passes Gloo's options object or None, so frogzmq's options come from the environment instead.
    group = create_group(options, None, GLOO)
    group.requested_backend = GLOO
    group.options = SimpleNamespace(global_ranks_in_group=options.global_ranks_in_group)
    return group


class _GlooAliasMeta(type):
    """Makes ``_GlooAlias`` behave like ``ProcessGroupGloo`` in constructor calls and ``isinstance``."""

    def __instancecheck__(cls, instance: object) -> bool:
        from frogzmq.backend.process_group import FrogProcessGroup

        real = _originals.get("ProcessGroupGloo")
        return isinstance(instance, FrogProcessGroup) or (real is not None and isinstance(instance, real))

    def __call__(
        cls, store: Store, rank: int, size: int, timeout: Duration = c10d.default_pg_timeout, **_: object
    ) -> Any:
        # The global ranks are needed because groups with different members may have the same name.
        global_ranks = caller_local("_new_process_group_helper", "global_ranks_in_group")
        options = SimpleNamespace(
            store=store,
            group_rank=rank,
            group_size=size,
            timeout=timedelta(seconds=to_seconds(timeout)),
            group_id="default",  # torch does not pass the name, and the store does not reveal its prefix.
            global_ranks_in_group=list(global_ranks or ()),
        )
        return _create(options, None)


class _GlooAlias(metaclass=_GlooAliasMeta):
    """Replaces ``ProcessGroupGloo``. Calling it creates a frogzmq group."""
