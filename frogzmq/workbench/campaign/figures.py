"""Summarizes a campaign record: medians, speedups over Gloo, and bitwise comparisons. Performs no I/O.

A *system* is a method of exchanging gradients, and a *variant* is a system that changes the training
algorithm. A *cell* is a set of runs that differ only in their system and repeat number.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from pydantic import BaseModel

from frogzmq.base.text import plural
from frogzmq.workbench.campaign.record import Record, Run
from frogzmq.workbench.campaign.systems import GLOO, VARIANTS

LOSS_DIGITS = 6
"""Losses are printed and compared to this many significant digits, roughly the precision of float32."""


class SystemStats(BaseModel):
    """Statistics over the runs of one system in one cell. The field names are keys in the JSON output.

    A field is None if it needs a successful run of this system, or of Gloo, and there is none.
    """

    system: str
    done: int
    """The number of successful runs."""
    failed: int
    times_s: list[float]
    """The time of each successful run on its slowest rank, in seconds."""
    median_s: float | None
    steps_per_s: float | None
    """The median step rate of the slowest rank, excluding the synchronization after the last step."""
    band: float | None
    """The relative spread of the times: (max - min) / median."""
    ratio: float | None
    """The speedup over Gloo: Gloo's median time divided by this system's. None for variants."""
    of_floor: float | None
    """The median time divided by the lower bound on the time to all-reduce all steps' gradients.

    None for variants, because the bound assumes that they send as much data as plain DDP.
    """
    ranks_apart_s: float | None
    """The largest time difference between the fastest and slowest rank of any run."""
    losses: list[str]
    """The distinct held-out losses, formatted for printing, in ascending order."""
    same_loss: bool | None
    """Whether all runs of this system and of Gloo have the same formatted loss."""
    ranks_equal: bool | None
    """Whether, in each run, all ranks ended with bitwise identical parameters."""
    repeats_equal: bool | None
    """Whether all ranks of all runs ended with bitwise identical parameters."""
    as_gloo: bool | None
    """Whether the final parameters are bitwise identical to those of Gloo's runs."""
    hashes: list[str]
    """The distinct hashes of the final parameters, over all ranks and runs."""
    sent: list[float]
    """The bytes sent by each machine, as a median over the runs."""
    received: list[float]
    used: int
    """For variants, the total number of contributions that were used. ``skipped`` counts the others."""
    skipped: int


class Cell(BaseModel):
    """A set of comparable runs: the same number of ranks per machine and the same bucket view setting."""

    ranks_per_host: int
    bucket_view: bool
    rows: list[SystemStats]
    """The systems that compute the same steps as plain DDP."""
    variants: list[SystemStats]

    @property
    def title(self) -> str:
        ranks = f"{plural(self.ranks_per_host, 'rank')} per machine"
        return f"{ranks}, gradient_as_bucket_view {'on' if self.bucket_view else 'off'}"


def cells(record: Record) -> list[Cell]:
    """Return all cells of a campaign, with the systems in the order in which they were requested."""
    settings = record.settings
    result = []
    for ranks_per_host in settings.ranks_per_host:
        for bucket_view in settings.bucket_view:
            runs = [
                r
                for r in record.runs
                if (r.turn.ranks_per_host, r.turn.bucket_view) == (ranks_per_host, bucket_view)
            ]
            by_name = {name: [r for r in runs if r.turn.system == name] for name in settings.systems}
            gloo_runs = [run for run in by_name.get(GLOO, []) if not run.error]
            rows = [
                _system_stats(name, system_runs, gloo_runs, record)
                for name, system_runs in by_name.items()
                if system_runs
            ]
            result.append(
                Cell(
                    ranks_per_host=ranks_per_host,
                    bucket_view=bucket_view,
                    rows=[row for row in rows if row.system not in VARIANTS],
                    variants=[row for row in rows if row.system in VARIANTS],
                )
            )
    return result


def _system_stats(name: str, runs: Sequence[Run], gloo_runs: Sequence[Run], record: Record) -> SystemStats:
    successful = [run for run in runs if not run.error]
    times = [run.elapsed_s for run in successful]
    median = statistics.median(times) if times else None
    comparable = name not in VARIANTS
    gloo_median = statistics.median(run.elapsed_s for run in gloo_runs) if gloo_runs and comparable else None
    hashes = [{rank_result.parameter_hash for rank_result in run.shards} for run in successful]
    all_hashes = set().union(*hashes)
    losses = _losses(successful)
    return SystemStats(
        system=name,
        done=len(successful),
        failed=len(runs) - len(successful),
        times_s=times,
        median_s=median,
        steps_per_s=record.settings.steps / statistics.median(map(_stepping_time_s, successful))
        if successful
        else None,
        band=(max(times) - min(times)) / median if median else None,
        ratio=gloo_median / median if gloo_median and median else None,
        of_floor=median / (record.settings.steps * record.floor_s) if median and comparable else None,
        ranks_apart_s=max((_rank_spread_s(run) for run in successful), default=None),
        losses=losses,
        same_loss=len(losses) == 1 and losses == _losses(gloo_runs) if successful and gloo_runs else None,
        ranks_equal=all(len(run_hashes) == 1 for run_hashes in hashes) if successful else None,
        repeats_equal=len(all_hashes) == 1 if successful else None,
        as_gloo=all_hashes == _hashes(gloo_runs) if successful and gloo_runs else None,
        hashes=sorted(all_hashes),
        sent=_medians([run.sent for run in successful]),
        received=_medians([run.received for run in successful]),
        used=sum(rank_result.used for run in successful for rank_result in run.shards),
        skipped=sum(rank_result.skipped for run in successful for rank_result in run.shards),
    )


def _stepping_time_s(run: Run) -> float:
    """Return the slowest rank's time for the steps, excluding the synchronization after the last one."""
    return max(rank_result.elapsed_s - rank_result.finish_s for rank_result in run.shards)


def _rank_spread_s(run: Run) -> float:
    """Return the time difference between the slowest and the fastest rank."""
    times = [rank_result.elapsed_s for rank_result in run.shards]
    return max(times) - min(times)


def _losses(runs: Sequence[Run]) -> list[str]:
    return sorted(
        {f"{rank_result.held_out_loss:#.{LOSS_DIGITS}g}" for run in runs for rank_result in run.shards},
        key=float,
    )


def _hashes(runs: Sequence[Run]) -> set[str]:
    return {rank_result.parameter_hash for run in runs for rank_result in run.shards}


def _medians(rows: Sequence[Sequence[int]]) -> list[float]:
    return [statistics.median(column) for column in zip(*rows, strict=True)]
