"""Divides a worker among its jobs. Workers and launchers apply the same rule. There is no I/O here."""

from __future__ import annotations

from collections.abc import Collection, Sequence


def allot(gpus: int, total: int, held: Collection[Sequence[int]]) -> list[int] | None:
    """Return the devices for a job that asks for ``gpus`` of the ``total``, or None if it has to wait.

    ``held`` has the devices of each active job. A job without devices has the whole machine.
    """
    if not gpus:
        return None if held else []
    free = sorted(set(range(total)).difference(*held))
    return free[:gpus] if all(held) and len(free) >= gpus else None


def count_gpus(count: int) -> str:
    return f"{count or 'no'} GPU{'s' * (count != 1)}"
