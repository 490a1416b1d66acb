"""What a record says: medians, ratios to Gloo, and who ended with the same bits. Pure."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from pydantic import BaseModel

from frogzmq.workbench.campaign.record import Record, Run
from frogzmq.workbench.campaign.systems import GLOO, VARIANTS

DIGITS = 6
"""Significant digits to which losses are printed, and compared: about what a float32 holds."""


class FigureRow(BaseModel):
    """The runs of one system in one cell. None where no run of it, or of Gloo, was finished."""

    system: str
    done: int
    failed: int
    times_s: list[float]
    """Seconds of the slowest rank of each run."""
    median_s: float | None
    steps_per_s: float | None
    """Median over the runs, of their slowest ranks, without what follows the last step."""
    band: float | None
    """(highest - lowest) / median."""
    ratio: float | None
    """Gloo's median by this one: above 1, this one is faster. None for variants."""
    of_floor: float | None
    """Median by the floor of all steps. None for variants: they do not exchange everything."""
    ranks_apart_s: float | None
    """The most that the ranks of one run were apart."""
    losses: list[str]
    """Different held-out losses, as printed, the lowest first."""
    same_loss: bool | None
    """Whether every run printed the one loss that Gloo printed."""
    ranks_equal: bool | None
    """Whether the ranks of each run ended with the same parameters, bit for bit."""
    repeats_equal: bool | None
    """Whether all runs did."""
    as_gloo: bool | None
    """Whether their parameters are those of Gloo's runs."""
    hashes: list[str]
    """Of parameters: all that any rank ended with."""
    sent: list[float]
    """Median bytes that each host sent."""
    received: list[float]
    used: int
    skipped: int


class Cell(BaseModel):
    """What can be compared: one number of ranks per machine, one way of holding gradients."""

    ranks_per_host: int
    bucket_view: bool
    rows: list[FigureRow]
    variants: list[FigureRow]

    @property
    def title(self) -> str:
        ranks = f"{self.ranks_per_host} rank{'s' if self.ranks_per_host > 1 else ''} per machine"
        return f"{ranks}, gradient_as_bucket_view {'on' if self.bucket_view else 'off'}"


def cells(record: Record) -> list[Cell]:
    """All cells of a campaign, systems in the order in which they were asked for."""
    settings = record.settings
    out = []
    for per_host in settings.ranks_per_host:
        for view in settings.bucket_view:
            runs = [r for r in record.runs if (r.turn.ranks_per_host, r.turn.bucket_view) == (per_host, view)]
            by_name = {name: [r for r in runs if r.turn.system == name] for name in settings.systems}
            gloo = [run for run in by_name.get(GLOO, []) if not run.error]
            rows = [_row(name, mine, gloo, record) for name, mine in by_name.items() if mine]
            out.append(
                Cell(
                    ranks_per_host=per_host,
                    bucket_view=view,
                    rows=[row for row in rows if row.system not in VARIANTS],
                    variants=[row for row in rows if row.system in VARIANTS],
                )
            )
    return out


def _row(name: str, runs: Sequence[Run], gloo: Sequence[Run], record: Record) -> FigureRow:
    good = [run for run in runs if not run.error]
    times = [run.elapsed_s for run in good]
    median = statistics.median(times) if times else None
    compared = name not in VARIANTS
    base = statistics.median(run.elapsed_s for run in gloo) if gloo and compared else None
    hashes = [{shard.parameter_hash for shard in run.shards} for run in good]
    all_hashes = set().union(*hashes)
    losses = _losses(good)
    return FigureRow(
        system=name,
        done=len(good),
        failed=len(runs) - len(good),
        times_s=times,
        median_s=median,
        steps_per_s=record.settings.steps / statistics.median(map(_stepping, good)) if good else None,
        band=(max(times) - min(times)) / median if median else None,
        ratio=base / median if base and median else None,
        of_floor=median / (record.settings.steps * record.floor_s) if median and compared else None,
        ranks_apart_s=max((_apart(run) for run in good), default=None),
        losses=losses,
        same_loss=len(losses) == 1 and losses == _losses(gloo) if good and gloo else None,
        ranks_equal=all(len(each) == 1 for each in hashes) if good else None,
        repeats_equal=len(all_hashes) == 1 if good else None,
        as_gloo=all_hashes == _hashes(gloo) if good and gloo else None,
        hashes=sorted(all_hashes),
        sent=_medians([run.sent for run in good]),
        received=_medians([run.received for run in good]),
        used=sum(shard.used for run in good for shard in run.shards),
        skipped=sum(shard.skipped for run in good for shard in run.shards),
    )


def _stepping(run: Run) -> float:
    return max(shard.elapsed_s - shard.finish_s for shard in run.shards)


def _apart(run: Run) -> float:
    times = [shard.elapsed_s for shard in run.shards]
    return max(times) - min(times)


def _losses(runs: Sequence[Run]) -> list[str]:
    return sorted({f"{shard.held_out_loss:#.{DIGITS}g}" for run in runs for shard in run.shards}, key=float)


def _hashes(runs: Sequence[Run]) -> set[str]:
    return {shard.parameter_hash for run in runs for shard in run.shards}


def _medians(rows: Sequence[Sequence[int]]) -> list[float]:
    return [statistics.median(column) for column in zip(*rows, strict=True)]
