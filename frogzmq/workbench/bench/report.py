"""Formats benchmark results as terminal tables and as JSON."""

from __future__ import annotations

import os
import platform
from dataclasses import asdict
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from frogzmq import __version__
from frogzmq.workbench.bench.launch import LayoutResult
from frogzmq.workbench.bench.measure import ratio
from frogzmq.workbench.bench.spec import Spec, format_size

NOTES = (
    "ms: The median over iterations of the slowest rank's time. p10-p90: Its 10th to 90th percentile. "
    "speedup: The first backend's time divided by this backend's. Above 1, this backend is faster.",
    "sent/host: Bytes sent to other machines per operation, by the machine that sent the most. This comes "
    "from the peers' counters for frogzmq, and from the ranks' TCP sockets for other backends (Linux only).",
    "CPU s/GB: CPU seconds of all ranks and of frogzmq's peers, per 1e9 bytes of tensor.",
    "memory: Peak usage above the idle baseline, excluding the tensors. For frogzmq, it includes the peers "
    "and the arena. The backends share the rank processes, so memory retained by one also counts for the "
    "others. Arena memory that a peer retains for reuse also counts in later rows.",
)

MULTI_PEER_NOTE = (
    "With several peers, each represents a machine, but all share this machine's cores and no network link "
    "is emulated. Those rows show the CPU cost of communicating between machines. To measure over emulated "
    "links, use `frogzmq bench --lan 1Gbit` or `frogzmq lab bench`."
)


def layout_table(result: LayoutResult) -> Table:
    """Return the table for one layout, with one row per collective, size and backend."""
    collectives = {collective for collective, _ in result.cells}
    sizes = {nbytes for _, nbytes in result.cells}
    # If all rows have the same collective or size, it goes in the title instead of a column. The size column
    # is kept if there is only one collective.
    show_collective = len(collectives) > 1
    show_size = len(collectives) == 1 or len(sizes) > 1
    subject = "collectives" if show_collective else "".join(collectives)
    size_suffix = "" if show_size else f" of {''.join(map(format_size, sizes))}"
    labels = []
    if show_collective:
        labels.append("collective")
    if show_size:
        labels.append("size")
    figures = ["ms", "p10-p90", "speedup", "sent/host", "CPU s/GB", "memory"]
    table = new_table(f"{subject}{size_suffix}, {result.layout.describe()}", [*labels, "backend"], figures)
    for (collective, nbytes), cell in result.cells.items():
        names = {"collective": collective, "size": format_size(nbytes)}
        for index, stats in enumerate(cell):
            table.add_row(
                *(names[label] if index == 0 else "" for label in labels),
                stats.label,
                _ms(stats.median_s),
                f"{_ms(stats.p10_s)}-{_ms(stats.p90_s)}",
                "" if index == 0 else _ratio_text(ratio(cell[0], stats)),
                format_size(max(stats.sent_per_op)) if any(stats.sent_per_op) else "-",
                "-" if stats.cpu_s_per_gb is None else f"{stats.cpu_s_per_gb:.2f}",
                "-" if stats.memory_bytes is None else format_size(stats.memory_bytes),
                end_section=index == len(cell) - 1,
            )
    return table


def new_table(title: str, labels: list[str], figures: list[str]) -> Table:
    """Return an empty table with left-aligned columns for ``labels``, and then columns for ``figures``."""
    return Table(
        *(Column(name, no_wrap=True) for name in labels),
        *(Column(name, no_wrap=True, justify="right") for name in figures),
        title=title,
        title_justify="left",
        header_style="bold",
        box=box.SIMPLE_HEAD,
        pad_edge=False,
        collapse_padding=True,
    )


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.3g}"


def _ratio_text(value: float) -> Text:
    return Text(f"{value:.2f}", style="green" if value >= 1 else "red")


def show(console: Console, results: list[LayoutResult], elapsed_s: float) -> None:
    """Print all result tables, followed by notes that explain the columns."""
    console.print(*map(layout_table, results))
    idle_bytes = max((result.peer_idle_bytes for result in results), default=0)
    notes = list(NOTES)
    if idle_bytes:
        notes.append(f"Private memory of an idle peer: {format_size(idle_bytes)}.")
    if any(result.layout.peers > 1 for result in results):
        notes.append(MULTI_PEER_NOTE)
    console.print(*notes, f"Finished in {elapsed_s:.0f} s.", sep="\n", style="dim")


def as_json(spec: Spec, results: list[LayoutResult], elapsed_s: float) -> dict[str, Any]:
    """Return all results as JSON-serializable values, in seconds and bytes.

    Each entry of ``cells`` is one collective at one size. Its ``figures`` are the statistics of each backend,
    and its ``ratio`` is the speedup of the last backend over the first.
    """
    return {
        "frogzmq": __version__,
        "python": platform.python_version(),
        "machine": {"cores": os.cpu_count(), "processor": platform.machine(), "kernel": platform.release()},
        "backends": list(spec.backends),
        "elapsed_s": elapsed_s,
        "layouts": [
            {
                "ranks": result.layout.ranks,
                "peers": result.layout.peers,
                "peer_idle_bytes": result.peer_idle_bytes,
                "cells": [
                    {
                        "collective": collective,
                        "nbytes": nbytes,
                        "ratio": ratio(cell[0], cell[-1]),
                        "figures": [asdict(stats) for stats in cell],
                    }
                    for (collective, nbytes), cell in result.cells.items()
                ],
            }
            for result in results
        ],
    }
