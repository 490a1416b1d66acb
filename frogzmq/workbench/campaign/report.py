"""Generates a Markdown report, with tables and optional plots, from one or more campaign records.

``figures`` defines the terms *system*, *variant* and *cell*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from frogzmq.base.files import explain_os_errors, write_atomic
from frogzmq.workbench.campaign.figures import LOSS_DIGITS, Cell, SystemStats, cells
from frogzmq.workbench.campaign.record import Record
from frogzmq.workbench.campaign.systems import GLOO

NOTES = f"""\
How to read the tables:

- *median*, *range*: The time for all steps on the slowest rank. *spread*: (max - min) / median.
- *speedup vs Gloo*: Gloo's median time divided by this system's. Above 1, this system is faster than Gloo.
- *time / bound*: The median time divided by the lower bound for all-reducing all gradients over these links.
- *rank skew*: The largest time difference between the fastest and slowest rank of a run.
- *loss matches Gloo*: Whether every run has the same loss as Gloo, to {LOSS_DIGITS} significant digits.
- *across ranks*, *across repeats*: Whether the final parameters are bitwise identical.
- *hash matches Gloo*: Whether the parameter hash equals Gloo's. Only the order `gloo` guarantees this.
- Traffic is the median over the runs. The emulated links count it, including headers and retransmissions.
"""
VARIANTS_NOTE = (
    "These variants deliberately use a different algorithm than DDP, so they are not comparable with the "
    "tables above. `fresh_only` steps with the gradients that have arrived. `every_k` synchronizes once "
    "every {k} steps. `quantized` sends 8-bit or 4-bit gradients. `diloco` synchronizes once every {every} "
    "steps. `streaming` does so in the background, in four fragments quantized to 4 bits. `quorum` is "
    "`streaming` without waiting for the slowest rank. `torchft` is torchft's streaming DiLoCo, in float32. "
    "`alone` does not communicate."
)
CAPTIONS = {
    "elapsed": (
        "Total training time",
        "Bars show each system's median, and points show single runs. Lower is faster. "
        "The dotted line is the lower bound.",
    ),
    "arrivals": (
        "Arrival times of contributions",
        "Each row is a source, each color is a receiving machine, and each point is one of the last "
        "operations. The row that extends furthest to the right is the straggler.",
    ),
}
YES_NO = {True: "yes", False: "no", None: "-"}
EQUALITY = {True: "equal", False: "DIFFERENT", None: "-"}
Table = list[list[str]]
Columns = Mapping[str, Callable[[SystemStats], str]]


def write_report(records: Sequence[Record], directory: Path, *, plots: bool = True) -> Path:
    """Write ``report.md`` and its plots to a directory, and return the path of ``report.md``.

    Raises:
        ConfigError: If plots are requested but matplotlib is missing, or the report cannot be written.
    """
    plot_files = [list[str]() for _ in records]
    if plots:
        # Import this before creating anything, because it fails if matplotlib is missing.
        from frogzmq.workbench.campaign.plots import draw
    with explain_os_errors(f"Cannot create the directory {directory}", directory):
        directory.mkdir(parents=True, exist_ok=True)
    if plots:
        plot_files = [draw(record, directory, f"{number}-") for number, record in enumerate(records, 1)]
    path = directory / "report.md"
    write_atomic(path, markdown(records, plot_files), "report")
    return path


def markdown(records: Sequence[Record], plot_files: Sequence[Sequence[str]]) -> str:
    """Return the report as Markdown. ``plot_files`` lists each record's plots, relative to the report."""
    parts = ["# Training with Gloo and frogzmq"]
    if len(records) > 1:
        parts.append(_markdown_table(_overview(records)))
    for record, names in zip(records, plot_files, strict=True):
        parts += _section(record, names)
    return "\n\n".join([*parts, NOTES])


def _overview(records: Sequence[Record]) -> Table:
    """Return a table with one row per cell: Gloo's median time and every other system's speedup."""
    record_cells = [(record, cell) for record in records for cell in cells(record)]
    names = list(
        dict.fromkeys(row.system for _, cell in record_cells for row in cell.rows if row.system != GLOO)
    )
    table = [["campaign", "configuration", "Gloo (s)", *(f"{name} speedup" for name in names)]]
    for record, cell in record_cells:
        rows = {row.system: row for row in cell.rows}
        speedups = [_number(rows[name].ratio) if name in rows else "-" for name in names]
        gloo = rows[GLOO].median_s if GLOO in rows else None
        table.append([record.title, cell.title, _number(gloo), *speedups])
    return table


def _section(record: Record, plot_files: Sequence[str]) -> list[str]:
    parts = [f"## {record.title}", _setup_paragraph(record)]
    for cell in cells(record):
        if cell.rows:
            parts.append(f"### {cell.title}")
            parts.append(_markdown_table(_table(TIME_COLUMNS, cell.rows)))
            parts.append(_markdown_table(_table(RESULT_COLUMNS, cell.rows)))
            parts.append(_markdown_table(_traffic_table(cell, record)))
    for name in plot_files:
        title, caption = CAPTIONS[Path(name).stem.rpartition("-")[2]]
        parts += [f"![{title}]({name})", f"*{title}. {caption}*"]
    variant_rows = variants_table(record)
    if len(variant_rows) > 1:
        parts += [
            "### Variants",
            VARIANTS_NOTE.format(k=record.settings.k, every=record.settings.every),
            _markdown_table(variant_rows),
        ]
    failed = [run for run in record.runs if run.error]
    if failed:
        lines = [f"- {run.turn}, repeat {run.turn.repeat + 1}: {_inline_code(run.error)}" for run in failed]
        parts += ["### Failed runs", "\n".join(lines)]
    return parts


def _setup_paragraph(record: Record) -> str:
    """Return a paragraph that describes the workload, layout and software versions."""
    settings = record.settings
    versions = record.versions
    planned = len(record.pending_runs()) + len(record.runs)
    parts = [
        f"{record.layout.about or settings.layout}. The model has {record.parameters:,} parameters and "
        f"{record.gradient_bytes / 1e6:.3g} MB of gradients. Each run takes {settings.steps} steps with a "
        f"batch size of {settings.batch} per rank. The lower bound for the all-reduce is "
        f"{record.floor_s:.3g} s per step.",
        f"frogzmq {versions.frogzmq}{f' ({versions.commit})' if versions.commit else ''}, "
        f"torch {versions.torch}, Python {versions.python}, Linux {versions.kernel}. "
        f"All machines shared {versions.cores} cores ({versions.processor}).",
    ]
    if settings.pace:
        parts.append(f"Each step was padded with sleep to last at least {settings.pace:g} s.")
    if settings.declare:
        parts.append("Each peer was configured with the bandwidth of its link.")
    if len(record.runs) < planned:
        parts.append(f"**Incomplete: {len(record.runs)} of {planned} runs have finished.**")
    return "\n".join(parts)


def _traffic_table(cell: Cell, record: Record) -> Table:
    """Return the table of MB per step and machine, and the largest upload relative to the gradient size."""
    steps = record.settings.steps
    size = record.gradient_bytes
    hosts = [f"{host.name}, sent / received" for host in record.layout.hosts]
    table = [["MB per step", *hosts, "max sent / gradient size"]]
    for row in cell.rows:
        pairs = zip(row.sent, row.received, strict=True)
        traffic = [f"{sent / steps / 1e6:.3g} / {received / steps / 1e6:.3g}" for sent, received in pairs]
        max_sent_ratio = f"{max(row.sent) / steps / size:.2f}" if row.sent else "-"
        table.append([row.system, *(traffic or ["-"] * len(hosts)), max_sent_ratio])
    return table


def variants_table(record: Record) -> Table:
    """Return the table of variants. It has no speedups, because a variant's steps differ from DDP's."""
    table = [
        ["variant", "configuration", "runs", "median (s)", "range (s)", "held-out loss", "contributions used"]
    ]
    table[0] += ["steps/s", "total MB sent per step", "across ranks"]
    for cell in cells(record):
        for row in cell.variants:
            total = row.used + row.skipped
            used = f"{row.used / total:.1%}" if total else "-"
            labels = [row.system, cell.title, _runs(row)]
            table.append([*labels, _number(row.median_s), _range(row), _losses(row), used])
            sent = f"{sum(row.sent) / record.settings.steps / 1e6:.3g}" if row.sent else "-"
            table[-1] += [_number(row.steps_per_s), sent, EQUALITY[row.ranks_equal]]
    return table


# -------------------------------------------------------------------------- formatting
def _table(columns: Columns, rows: Iterable[SystemStats]) -> Table:
    body = [[cell(row) for cell in columns.values()] for row in rows]
    return [list(columns), *body]


def _markdown_table(rows: Table) -> str:
    header, *body = rows
    lines = [header, ["---", *("---:" for _ in header[1:])], *body]
    return "\n".join(f"| {' | '.join(row)} |" for row in lines)


def _runs(row: SystemStats) -> str:
    return f"{row.done}, {row.failed} FAILED" if row.failed else str(row.done)


def _range(row: SystemStats) -> str:
    return f"{min(row.times_s):.2f} to {max(row.times_s):.2f}" if row.times_s else "-"


def _losses(row: SystemStats) -> str:
    return " to ".join(dict.fromkeys([row.losses[0], row.losses[-1]])) if row.losses else "-"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def _inline_code(text: str) -> str:
    """Format a failed rank's arbitrary output as one line of inline code. Backticks become apostrophes."""
    return f"`{' '.join(text.split()).replace('`', chr(39))}`"


TIME_COLUMNS: Columns = {
    "system": lambda row: row.system,
    "runs": _runs,
    "median (s)": lambda row: _number(row.median_s),
    "range (s)": _range,
    "spread": lambda row: "-" if row.band is None else f"{row.band:.0%}",
    "speedup vs Gloo": lambda row: "" if row.system == GLOO else _number(row.ratio),
    "time / bound": lambda row: _number(row.of_floor),
    "rank skew (s)": lambda row: _number(row.ranks_apart_s),
}
RESULT_COLUMNS: Columns = {
    "system": lambda row: row.system,
    "held-out loss": _losses,
    "loss matches Gloo": lambda row: "" if row.system == GLOO else YES_NO[row.same_loss],
    "across ranks": lambda row: EQUALITY[row.ranks_equal],
    "across repeats": lambda row: EQUALITY[row.repeats_equal],
    "parameter hash": lambda row: f"`{row.hashes[0][:12]}`" if len(row.hashes) == 1 else "-",
    "hash matches Gloo": lambda row: "" if row.system == GLOO else YES_NO[row.as_gloo],
}
