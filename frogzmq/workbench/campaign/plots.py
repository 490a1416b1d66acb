"""Draws the plots of a campaign report as SVG. The same record always produces identical files.

``figures`` defines the terms *system* and *cell*.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.workbench.campaign.figures import Cell, cells
from frogzmq.workbench.campaign.record import Record, Run

try:
    import matplotlib as mpl
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
except ImportError:
    raise ConfigError(
        "Plots need matplotlib. Install it with `pip install 'frogzmq[report]'`, or pass --no-plots."
    ) from None

STYLE: dict[Any, Any] = {
    "svg.hashsalt": "frogzmq",
    "svg.fonttype": "none",
    "font.size": 9,
    "axes.axisbelow": True,
}
GLOO_COLOR = "#9aa0a6"
FROGZMQ_COLOR = "#2e8b57"


def draw(record: Record, directory: Path, prefix: str) -> list[str]:
    """Draw every plot for which the record has data, and return the file names."""
    measured_cells = [cell for cell in cells(record) if any(row.times_s for row in cell.rows)]
    figures: list[tuple[str, Figure]] = []
    if measured_cells:
        figures.append(("elapsed", _side_by_side(measured_cells, record)))
    if any(run.arrivals for run in record.runs):
        figures.append(("arrivals", _arrivals(record)))
    names = []
    for plot_name, figure in figures:
        names.append(f"{prefix}{plot_name}.svg")
        with mpl.rc_context(STYLE):
            figure.savefig(directory / names[-1], metadata={"Date": None})
    return names


def _side_by_side(plotted_cells: Sequence[Cell], record: Record) -> Figure:
    """Return a figure with one subplot per cell."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(1.5 + 3.7 * len(plotted_cells), 3.4), layout="constrained")
        subplots = figure.subplots(1, len(plotted_cells), squeeze=False, sharey=True)
        for axes, cell in zip(subplots[0], plotted_cells, strict=True):
            _elapsed(axes, cell, record)
            axes.set_title(cell.title.replace(", ", "\n"), fontsize=8)
            axes.set_xlabel("system")
            axes.tick_params(axis="x", rotation=30)
            axes.grid(axis="y", alpha=0.3)
    return figure


def _elapsed(axes: Axes, cell: Cell, record: Record) -> None:
    """Draw a bar for each system's median time, a point for each run, and a line at the lower bound."""
    rows = [row for row in cell.rows if row.median_s is not None]
    colors = [GLOO_COLOR if row.system == "gloo" else FROGZMQ_COLOR for row in rows]
    axes.bar([row.system for row in rows], [row.median_s or 0 for row in rows], color=colors)
    for row in rows:
        axes.plot([row.system] * len(row.times_s), row.times_s, "k.", alpha=0.6)
    axes.axhline(record.floor_s * record.settings.steps, color="black", linestyle=":", label="lower bound")
    axes.set_ylabel("time on the slowest rank (s)")
    axes.legend(loc="lower right", fontsize=7)


def _arrivals(record: Record) -> Figure:
    """Plot when contributions arrived: one subplot per system and rank count, one color per receiver."""
    runs = [run for run in record.runs if run.arrivals]
    rows = sorted({run.turn.ranks_per_host for run in runs})
    columns = [name for name in record.settings.systems if any(run.turn.system == name for run in runs)]
    with mpl.rc_context(STYLE):
        size = (1.5 + 3.4 * len(columns), 0.8 + 2.4 * len(rows))
        figure = Figure(figsize=size, layout="constrained")
        subplots = figure.subplots(len(rows), len(columns), squeeze=False)
        for subplot_row, ranks_per_host in zip(subplots, rows, strict=True):
            for axes, name in zip(subplot_row, columns, strict=True):
                matching_runs = [
                    r for r in runs if (r.turn.ranks_per_host, r.turn.system) == (ranks_per_host, name)
                ]
                _timeline(axes, matching_runs, record, ranks_per_host)
                axes.set_visible(bool(matching_runs))
                axes.set_title(f"{name}, {ranks_per_host} per machine", fontsize=8)
        figure.supxlabel("seconds since the operation started on the receiving machine", fontsize=8)
        figure.supylabel("source of the contribution", fontsize=8)
        handles, labels = subplots[0][0].get_legend_handles_labels()
        figure.legend(handles, labels, loc="outside right upper", title="received by", fontsize=7)
    return figure


def _timeline(axes: Axes, runs: Sequence[Run], record: Record, ranks_per_host: int) -> None:
    names = [host.name for host in record.layout.hosts]
    arrivals = [arrival for run in runs for arrival in run.arrivals]
    sources = sorted({tuple(arrival.ranks) for arrival in arrivals}, reverse=True)
    for host_index, name in enumerate(names):
        received = [arrival for arrival in arrivals if arrival.seen_by == host_index]
        y_positions = [sources.index(tuple(a.ranks)) - 0.3 + 0.6 * host_index / len(names) for a in received]
        axes.plot([a.at_s for a in received], y_positions, ".", color=f"C{host_index}", alpha=0.5, label=name)
    axes.set_yticks(range(len(sources)), [source_label(names, ranks, ranks_per_host) for ranks in sources])
    axes.grid(axis="x", alpha=0.3)


def source_label(names: Sequence[str], ranks: Sequence[int], ranks_per_host: int) -> str:
    """Return a contribution's label: its machine, plus its ranks unless it covers the whole machine."""
    name = names[ranks[0] // ranks_per_host]
    return name if len(ranks) == ranks_per_host else f"{name}.{'+'.join(map(str, ranks))}"
