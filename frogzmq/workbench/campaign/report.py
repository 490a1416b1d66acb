"""A report of one or more records: Markdown with tables, and pictures where they are wanted."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.files import reason, write_whole
from frogzmq.workbench.campaign.figures import DIGITS, Cell, FigureRow, cells
from frogzmq.workbench.campaign.record import Record
from frogzmq.workbench.campaign.systems import GLOO

NOTES = f"""\
How to read it:

- *median*, *range*: seconds of the slowest rank for all steps; *band*: (highest - lowest) / median.
- *Gloo by it*: Gloo's median by this one. Above 1, this system is faster than Gloo; below 1, it is slower.
- *of floor*: the median by the least time in which these lines can add the gradients of all steps.
- *loss as Gloo's*: whether every run printed the loss that Gloo printed, to {DIGITS} digits.
- *ranks*, *repeats*: whether their parameters are equal, bit for bit; *parameters*: their hash.
- *bits as Gloo's*: whether the hash is Gloo's. Only order `gloo` promises that.
- Bytes are medians over the runs, counted by the lines themselves, headers and repeats included.
"""
VARIANTS = (
    "Another algorithm than DDP, on purpose, and not to be compared with the tables above: `fresh_only` "
    "steps with the gradients that have arrived, `every_k` exchanges once in {k} steps, `quantized` "
    "sends 8 or 4 bits. `diloco` exchanges once in {every} steps; `streaming` does so beside the steps, in "
    "four fragments of 4 bits; `quorum` is that without waiting for the last rank. `torchft` is that "
    "library's streaming DiLoCo, in 32 bits. `alone` exchanges nothing."
)
CAPTIONS = {
    "elapsed": (
        "Time of all steps",
        "A bar is a system's median and a point one run; lower is faster. The dotted line is the floor.",
    ),
    "spread": (
        "How much repeats differ",
        "A point is one run beside its system's median. Systems that differ by less cannot be told apart.",
    ),
    "arrivals": (
        "When contributions arrived",
        "A row is who gave, a colour who observed, a point one of the last operations. "
        "The row that reaches furthest to the right is waited for.",
    ),
}
Table = list[list[str]]


def write_report(records: Sequence[Record], folder: Path, *, plots: bool = True) -> Path:
    """Write ``report.md`` and its pictures into a folder; the path of the former.

    ``ConfigError`` where pictures are wanted and matplotlib is missing.
    """
    pictures = [list[str]() for _ in records]
    if plots:
        from frogzmq.workbench.campaign.plots import draw  # first of all: it may be missing
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{folder}: cannot make the folder: {reason(error, folder)}") from None
    if plots:
        pictures = [draw(record, folder, f"{number}-") for number, record in enumerate(records, 1)]
    path = folder / "report.md"
    write_whole(path, markdown(records, pictures), "report")
    return path


def markdown(records: Sequence[Record], pictures: Sequence[Sequence[str]]) -> str:
    """The report. ``pictures``: for each record, names of files that lie beside it."""
    parts = ["# Training by Gloo and by frogzmq"]
    if len(records) > 1:
        parts.append(_table(_overview(records)))
    for record, names in zip(records, pictures, strict=True):
        parts += _section(record, names)
    return "\n\n".join([*parts, NOTES])


def tables(records: Sequence[Record]) -> list[tuple[str, Table]]:
    """Titles and tables for a terminal."""
    found = []
    for record in records:
        for cell in cells(record):
            if cell.rows:
                found += [(f"{record.title}: {cell.title}", times(cell)), ("", results(cell))]
        if len(variants(record)) > 1:
            found.append((f"{record.title}: another algorithm than DDP, on purpose", variants(record)))
    return found


def _overview(records: Sequence[Record]) -> Table:
    """One line for each cell: Gloo's median, and the ratio of every other system."""
    found = [(record, cell) for record in records for cell in cells(record)]
    names = list(dict.fromkeys(row.system for _, cell in found for row in cell.rows if row.system != GLOO))
    table = [["campaign", "cell", "Gloo, s", *(f"Gloo by {name}" for name in names)]]
    for record, cell in found:
        rows = {row.system: row for row in cell.rows}
        ratios = [_number(rows[name].ratio) if name in rows else "-" for name in names]
        gloo = rows[GLOO].median_s if GLOO in rows else None
        table.append([record.title, cell.title, _number(gloo), *ratios])
    return table


def _section(record: Record, pictures: Sequence[str]) -> list[str]:
    parts = [f"## {record.title}", _setting(record)]
    for cell in cells(record):
        if cell.rows:
            parts += [f"### {cell.title}", _table(times(cell)), _table(results(cell))]
            parts.append(_table(_traffic(cell, record)))
    for name in pictures:
        title, caption = CAPTIONS[Path(name).stem.rpartition("-")[2]]
        parts += [f"![{title}]({name})", f"*{title}. {caption}*"]
    apart = variants(record)
    if len(apart) > 1:
        parts += [
            "### Variants",
            VARIANTS.format(k=record.settings.k, every=record.settings.every),
            _table(apart),
        ]
    failed = [run for run in record.runs if run.error]
    if failed:
        lines = [f"- {run.turn}, repeat {run.turn.repeat + 1}: {_plain(run.error)}" for run in failed]
        parts += ["### Failed runs", "\n".join(lines)]
    return parts


def _setting(record: Record) -> str:
    settings = record.settings
    ran = record.versions
    planned = len(record.waiting()) + len(record.runs)
    parts = [
        f"{record.layout.about or settings.layout}. {record.parameters:,} parameters, "
        f"{record.gradient_bytes / 1e6:.3g} MB of gradients in each of {settings.steps} steps, "
        f"{settings.batch} rows per rank. No system adds them faster than in "
        f"{record.floor_s:.3g} s per step.",
        f"frogzmq {ran.frogzmq}{f' ({ran.commit})' if ran.commit else ''}, torch {ran.torch}, Python "
        f"{ran.python}, Linux {ran.kernel}; all machines on {ran.cores} cores ({ran.processor}).",
    ]
    if settings.pace:
        parts.append(f"A step computed for {settings.pace:g} s at least, asleep for the rest.")
    if settings.declare:
        parts.append("The peers were told the rates of their lines.")
    if len(record.runs) < planned:
        parts.append(f"**Not finished: {len(record.runs)} of {planned} runs.**")
    return "\n".join(parts)


def times(cell: Cell) -> Table:
    """How long it took."""
    head = ["system", "runs", "median, s", "range, s", "band", "Gloo by it", "of floor", "ranks apart, s"]
    rows = [
        [
            row.system,
            _runs(row),
            _number(row.median_s),
            _range(row),
            _share(row.band),
            "" if row.system == GLOO else _number(row.ratio),
            _number(row.of_floor),
            _number(row.ranks_apart_s),
        ]
        for row in cell.rows
    ]
    return [head, *rows]


def results(cell: Cell) -> Table:
    """What came out."""
    head = ["system", "held-out loss", "loss as Gloo's", "ranks", "repeats", "parameters", "bits as Gloo's"]
    rows = [
        [
            row.system,
            _losses(row),
            "" if row.system == GLOO else _answer(row.same_loss),
            _equal(row.ranks_equal),
            _equal(row.repeats_equal),
            f"`{row.hashes[0][:12]}`" if len(row.hashes) == 1 else "-",
            "" if row.system == GLOO else _answer(row.as_gloo),
        ]
        for row in cell.rows
    ]
    return [head, *rows]


def _traffic(cell: Cell, record: Record) -> Table:
    """MB per step and host, and the most that a host sent by what it had to give."""
    steps = record.settings.steps
    size = record.gradient_bytes
    hosts = [f"{host.name}, sent / received" for host in record.layout.hosts]
    table = [["MB per step", *hosts, "most sent by gradients"]]
    for row in cell.rows:
        pairs = zip(row.sent, row.received, strict=True)
        moved = [f"{sent / steps / 1e6:.3g} / {received / steps / 1e6:.3g}" for sent, received in pairs]
        most = f"{max(row.sent) / steps / size:.2f}" if row.sent else "-"
        table.append([row.system, *(moved or ["-"] * len(hosts)), most])
    return table


def variants(record: Record) -> Table:
    """Apart from all others, and with no ratio to them: their steps compute something else."""
    table = [["variant", "cell", "runs", "median, s", "range, s", "held-out loss", "contributions used"]]
    table[0] += ["steps/s", "MB sent per step, by all", "ranks"]
    for cell in cells(record):
        for row in cell.variants:
            total = row.used + row.skipped
            used = f"{row.used / total:.1%}" if total else "-"
            where = [row.system, cell.title, _runs(row)]
            table.append([*where, _number(row.median_s), _range(row), _losses(row), used])
            sent = f"{sum(row.sent) / record.settings.steps / 1e6:.3g}" if row.sent else "-"
            table[-1] += [_number(row.steps_per_s), sent, _equal(row.ranks_equal)]
    return table


# ------------------------------------------------------------------------------- words
def _table(rows: Table) -> str:
    head, *body = rows
    lines = [head, ["---", *("---:" for _ in head[1:])], *body]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _runs(row: FigureRow) -> str:
    return f"{row.done}, {row.failed} FAILED" if row.failed else str(row.done)


def _range(row: FigureRow) -> str:
    return f"{min(row.times_s):.2f} to {max(row.times_s):.2f}" if row.times_s else "-"


def _losses(row: FigureRow) -> str:
    return " to ".join(dict.fromkeys([row.losses[0], row.losses[-1]])) if row.losses else "-"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def _share(value: float | None) -> str:
    return "-" if value is None else f"{value:.0%}"


def _answer(value: bool | None) -> str:
    return "-" if value is None else "yes" if value else "no"


def _equal(value: bool | None) -> str:
    return "-" if value is None else "equal" if value else "DIFFERENT"


def _plain(text: str) -> str:
    """Of a failed rank, whatever it printed: one line that Markdown leaves as it is."""
    return f"`{' '.join(text.split()).replace('`', chr(39))}`"
