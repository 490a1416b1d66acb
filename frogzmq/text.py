"""Formats sizes, lists and untrusted text for messages."""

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


def plural(count: int, noun: str) -> str:
    """Put a count before a regular noun, as in ``1 job`` or ``1,200 jobs``."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def list_some(items: Collection[object], limit: int = 20) -> str:
    """List up to ``limit`` items and count the rest, as in ``a, b and 3 more``."""
    rest = len(items) - limit
    return ", ".join(map(str, islice(items, limit))) + (f" and {rest} more" if rest > 0 else "")


def printable_lines(text: str) -> str:
    """Replace control codes and other unprintable characters with spaces, but keep the line breaks."""
    return "".join(char if char.isprintable() or char == "\n" else " " for char in text)
