"""Builds synthetic campaign records, without running any training."""

from __future__ import annotations

from typing import Any

from frogzmq.workbench.campaign.record import RankResult, Record, Run, Versions
from frogzmq.workbench.campaign.systems import RunSpec, Settings
from frogzmq.workbench.lab.layout import Layout

LAYOUT = Layout.model_validate(
    {"about": "Two houses", "hosts": [{"name": name, "up": "8Mbit", "down": "80Mbit"} for name in "ab"]}
)
VERSIONS = Versions(
    frogzmq="0.1.0", commit="", torch="2.13.0", python="3.11.7", kernel="6.1", processor="x86_64", cores=2
)


def record(systems: str = "gloo,auto", **changes: Any) -> Record:
    """Return a campaign with no runs and a lower bound of 1 s per step. ``changes`` overrides settings."""
    defaults = {
        "layout": "pair",
        "training": "digits",
        "congestion": "bbr",
        "steps": 2,
        "batch": 8,
        "lr": 0.1,
        "systems": systems.split(","),
        "repeats": 2,
    }
    return Record(
        settings=Settings.model_validate(defaults | changes),
        layout=LAYOUT,
        versions=VERSIONS,
        parameters=250_000,
        gradient_bytes=1_000_000,
        floor_s=1.0,
    )


def run(
    spec: RunSpec, *elapsed_s: float, loss: float = 0.5, digest: str = "aa", error: str = "", used: int = 0
) -> Run:
    """Return the result of a run, given each rank's elapsed time in seconds."""
    shards = [
        RankResult(
            rank=rank,
            host=rank // spec.ranks_per_host,
            setup_s=1,
            elapsed_s=seconds,
            held_out_loss=loss,
            accuracy=0.9,
            parameter_hash=digest,
            used=used,
            skipped=used // 3,
        )
        for rank, seconds in enumerate(elapsed_s)
    ]
    traffic = {} if error else {"sent": [2_000_000, 1_000_000], "received": [1_000_000, 2_000_000]}
    return Run(turn=spec, began="2026-01-01T00:00:00+00:00", wall_s=10, error=error, shards=shards, **traffic)
