"""The pictures of a report, as SVG: the same record gives the same files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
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
        "pictures need matplotlib: pip install 'frogzmq[report]'; or leave them out with --no-plots"
    ) from None

STYLE: dict[Any, Any] = {
    "svg.hashsalt": "frogzmq",
    "svg.fonttype": "none",
    "font.size": 9,
    "axes.axisbelow": True,
}
GLOO, OURS = "#9aa0a6", "#2e8b57"


def draw(record: Record, folder: Path, prefix: str) -> list[str]:
    """Draw what the record has runs for; the names of the files."""
    found = [cell for cell in cells(record) if any(row.times_s for row in cell.rows)]
    drawn: list[tuple[str, Figure]] = []
    if found:
        drawn.append(("elapsed", _side_by_side(found, lambda axes, cell: _elapsed(axes, cell, record))))
    repeated = [cell for cell in found if any(len(row.times_s) > 1 for row in cell.rows)]
    if repeated:
        drawn.append(("spread", _side_by_side(repeated, _spread)))
    if any(run.arrivals for run in record.runs):
        drawn.append(("arrivals", _arrivals(record)))
    names = []
    for what, figure in drawn:
        names.append(f"{prefix}{what}.svg")
        with mpl.rc_context(STYLE):
            figure.savefig(folder / names[-1], metadata={"Date": None})
    return names


def _side_by_side(found: Sequence[Cell], paint: Callable[[Axes, Cell], None]) -> Figure:
    """One frame for each cell."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(1.5 + 3.7 * len(found), 3.4), layout="constrained")
        frames = figure.subplots(1, len(found), squeeze=False, sharey=True)
        for axes, cell in zip(frames[0], found, strict=True):
            paint(axes, cell)
            axes.set_title(cell.title.replace(", ", "\n"), fontsize=8)
            axes.set_xlabel("system")
            axes.tick_params(axis="x", rotation=30)
            axes.grid(axis="y", alpha=0.3)
    return figure


def _elapsed(axes: Axes, cell: Cell, record: Record) -> None:
    """A bar for each median, a point for each run, a line at the floor."""
    rows = [row for row in cell.rows if row.median_s is not None]
    colors = [GLOO if row.system == "gloo" else OURS for row in rows]
    axes.bar([row.system for row in rows], [row.median_s or 0 for row in rows], color=colors)
    for row in rows:
        axes.plot([row.system] * len(row.times_s), row.times_s, "k.", alpha=0.6)
    axes.axhline(record.floor_s * record.settings.steps, color="black", linestyle=":", label="floor")
    axes.set_ylabel("seconds, slowest rank")
    axes.legend(loc="lower right", fontsize=7)


def _spread(axes: Axes, cell: Cell) -> None:
    """How far each run is from its system's median."""
    for row in cell.rows:
        if row.median_s and len(row.times_s) > 1:
            away = [(seconds / row.median_s - 1) * 100 for seconds in row.times_s]
            color = GLOO if row.system == "gloo" else OURS
            axes.plot([row.system] * 2, [min(away), max(away)], color=color, linewidth=6, alpha=0.5)
            axes.plot([row.system] * len(away), away, "k.")
    axes.set_ylabel("% from the system's median")


def _arrivals(record: Record) -> Figure:
    """Who was observed when: a frame for each system and number of ranks, a colour for each observer."""
    runs = [run for run in record.runs if run.arrivals]
    rows = sorted({run.turn.ranks_per_host for run in runs})
    columns = [name for name in record.settings.systems if any(run.turn.system == name for run in runs)]
    with mpl.rc_context(STYLE):
        size = (1.5 + 3.4 * len(columns), 0.8 + 2.4 * len(rows))
        figure = Figure(figsize=size, layout="constrained")
        frames = figure.subplots(len(rows), len(columns), squeeze=False)
        for line, per_host in zip(frames, rows, strict=True):
            for axes, name in zip(line, columns, strict=True):
                turns = [r for r in runs if (r.turn.ranks_per_host, r.turn.system) == (per_host, name)]
                _timeline(axes, turns, record, per_host)
                axes.set_visible(bool(turns))
                axes.set_title(f"{name}, {per_host} per machine", fontsize=8)
        figure.supxlabel("seconds since the operation began on the machine that observed", fontsize=8)
        figure.supylabel("whose contribution", fontsize=8)
        handles, labels = frames[0][0].get_legend_handles_labels()
        figure.legend(handles, labels, loc="outside right upper", title="observed by", fontsize=7)
    return figure


def _timeline(axes: Axes, runs: Sequence[Run], record: Record, per_host: int) -> None:
    names = [host.name for host in record.layout.hosts]
    seen = [arrival for run in runs for arrival in run.arrivals]
    givers = sorted({tuple(arrival.ranks) for arrival in seen}, reverse=True)
    for number, name in enumerate(names):
        mine = [arrival for arrival in seen if arrival.seen_by == number]
        places = [givers.index(tuple(a.ranks)) - 0.3 + 0.6 * number / len(names) for a in mine]
        axes.plot([a.at_s for a in mine], places, ".", color=f"C{number}", alpha=0.5, label=name)
    axes.set_yticks(range(len(givers)), [giver(names, ranks, per_host) for ranks in givers])
    axes.grid(axis="x", alpha=0.3)


def giver(names: Sequence[str], ranks: Sequence[int], per_host: int) -> str:
    """Whose contribution: a machine's, or that of one rank of several."""
    name = names[ranks[0] // per_host]
    return name if len(ranks) == per_host else f"{name}.{'+'.join(map(str, ranks))}"
