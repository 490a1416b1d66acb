"""Notices whether a script has set torch's number of threads. The number alone does not show that."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

_original: Callable[[int], None] | None = None
_was_set = False


def watch() -> None:
    """Wrap ``torch.set_num_threads``, before the script can call it. Calling this again is harmless."""
    global _original
    import torch

    if _original is not None:
        return
    _original = original = torch.set_num_threads

    @wraps(original)
    def set_num_threads(threads: int, /) -> None:
        global _was_set
        _was_set = True
        original(threads)

    torch.set_num_threads = set_num_threads  # type: ignore[assignment]


def set_default(threads: int) -> None:
    """Set the number of threads, unless the script has done so, or that is unknown."""
    import torch

    if _original is not None and not _was_set and threads != torch.get_num_threads():
        _original(threads)
