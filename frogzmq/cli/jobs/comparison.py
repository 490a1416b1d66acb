"""``frogzmq jobs SWEEP``: the settings, metrics and failures of a sweep's lines, as a table or as CSV."""

from __future__ import annotations

import csv
import io
from collections import defaultdict

from rich.cells import cell_len, set_cell_size

from frogzmq.base.text import inflect
from frogzmq.cli.formatting import ranks_text
from frogzmq.cli.jobs import tables
from frogzmq.cli.jobs.tables import EMPTY, GAP
from frogzmq.cli.runs.model import RunGroup
from frogzmq.cli.runs.ranking import Ranking
from frogzmq.cli.runs.table import METRIC, sweep_table
from frogzmq.cli.runs.varied_arguments import NUMERIC, varied_arguments
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.names import join_names

FORMULA_STARTS = ("=", "+", "-", "@")


def print_sweep(sweep: RunGroup, ranking: Ranking) -> None:
    runs = [sweep.lines[number] for number in ranking.scores]
    cells = tables.job_columns(notes=[])
    columns = [["line", *map(str, ranking.scores)], ["state", *map(cells["state"], runs)]]
    for name, values in varied_arguments(sweep).items():
        columns.append([name, *(values.get(number, EMPTY) for number in ranking.scores)])
    for name in ranking.names:
        scores = [score.get(name) for score in ranking.scores.values()]
        columns.append([name, *map(tables.format_metric, scores)])
    columns.append(["best step", *(str(run.best.step) if run.best else EMPTY for run in runs)])
    columns += [
        [title, *map(cells[title], runs)] for title in ("step", "duration", "attempt", "results", "machines")
    ]
    _print_in_blocks([column for column in columns if set(column[1:]) != {EMPTY}])

    explained = defaultdict[tuple[str, str], set[int]](set)
    for number, run in sweep.lines.items():
        if text := tables.note_for(run):
            explained[run.state, text].add(number)
        # The last attempt may have been on a broken worker, whose error would hide that of the script.
        for attempt in run.other_attempts:
            if attempt.error not in ("", run.error):
                where = join_names(machine.name for machine in attempt.machines)
                explained[f"an attempt on {where}", attempt.error].add(number)
    for (state, text), numbers in explained.items():
        print(printable(f"{inflect(len(numbers), 'Line')} {ranks_text(numbers)} ({state}): {text}"))
    if any(run.best for run in runs):
        print("Lines with a best step show the evaluation of their best model. Other values are the last.")
    print(printable(f"{sweep}{tables.best_line(sweep, ranking)}"), flush=True)
    if ranking.names and not ranking.metric:
        tables.note("To rank the lines, add `--sort METRIC`, and `--descending` if higher is better.")
    tables.note_unfetched([sweep])


def _print_in_blocks(columns: list[list[str]]) -> None:
    """Continue below with the columns that do not fit into the terminal, and repeat the first one there."""
    first, *others = map(_padded, columns)
    blocks = [first]
    for column in others:
        if cell_len(blocks[-1][0] + GAP + column[0]) > tables.width_limit():
            blocks.append(first)
        blocks[-1] = [line + GAP + cell for line, cell in zip(blocks[-1], column, strict=True)]
    for block in blocks:
        print(*(line.rstrip() for line in block), "", sep="\n")


def _padded(column: list[str]) -> list[str]:
    cells = list(map(printable, column))
    width = max(map(cell_len, cells))
    return [set_cell_size(cell, width) for cell in cells]


def sweep_csv(sweep: RunGroup, ranking: Ranking) -> str:
    rows = sweep_table(sweep, ranking)
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(rows[0].keys())
    for row in rows:
        writer.writerow(
            float(cell) if column.startswith(METRIC) and cell is not None else _escape_formula(cell)
            for column, cell in row.items()
        )
    return text.getvalue()


def _escape_formula(cell: object) -> object:
    """Put an apostrophe before text that a spreadsheet would evaluate."""
    if not isinstance(cell, str) or NUMERIC.fullmatch(cell):
        return cell
    return f"'{cell}" if printable(cell).lstrip().startswith(FORMULA_STARTS) else cell
