"""Formats sizes, durations, lists and untrusted text for messages."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice


def format_bytes(value: object) -> str:
    """Format a number of bytes in binary units, as in ``1.5 MiB``."""
    if not isinstance(value, (int, float)):
        return "-"
    if abs(value) < 1024:
        return f"{value:.0f} B"
    amount = value / 1024
    for unit in ("KiB", "MiB", "GiB"):
        if abs(amount) < 1024:
            return f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"


def format_duration(value: object) -> str:
    """Format a duration in seconds: ``0.35ms``, ``31ms``, ``2.4s``, ``3m 12s`` or ``5h 03m``."""
    if not isinstance(value, (int, float)):
        return "-"
    if value < 1:
        return f"{value * 1e3:.2f}ms" if value < 0.01 else f"{value * 1e3:.0f}ms"
    if value < 60:
        return f"{value:.1f}s"
    minutes = int(value) // 60
    return f"{minutes}m {int(value) % 60:02d}s" if minutes < 60 else f"{minutes // 60}h {minutes % 60:02d}m"


def inflect(count: int, noun: str) -> str:
    """Return the singular or the plural of a regular noun, as in ``job`` or ``jobs``."""
    return noun if count == 1 else f"{noun}s"


def plural(count: int, noun: str) -> str:
    """Put a count before a regular noun, as in ``1 job`` or ``1,200 jobs``."""
    return f"{count:,} {inflect(count, noun)}"


def list_some(items: Collection[object], limit: int = 20, separator: str = ", ") -> str:
    """List up to ``limit`` items and count the rest, as in ``a, b and 3 more``."""
    listed = separator.join(map(str, islice(items, limit)))
    if len(items) <= limit:
        return listed
    return f"{listed} and {len(items) - limit} more"


def format_ranks(ranks: Collection[int]) -> str:
    """List ranks in ascending order, as in ``rank 2`` or ``ranks 2, 3``."""
    return f"{inflect(len(ranks), 'rank')} {list_some(sorted(ranks))}"


def printable_lines(text: str) -> str:
    """Replace control codes and other unprintable characters with spaces, but keep the line breaks."""
    return "".join(char if char.isprintable() or char == "\n" else " " for char in text)
