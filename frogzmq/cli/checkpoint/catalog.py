"""Finds checkpoints in the catalog that the peers gossip, and prints ``frogzmq checkpoint list``."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass, field

from rich.table import Table

from frogzmq.base.text import format_bytes, list_some
from frogzmq.base.types import PeerId
from frogzmq.cli.pairing import report_other_protocols
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import matching_teams
from frogzmq.fabric.client.peer_query import read_snapshot
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import locate_runtime_dir
from frogzmq.fabric.store.checkpoint_entries import CheckpointLabel, forget_deleted
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.commands import EXIT_ERROR, console, print_note

RUN_ID_CHARS = 8  # shown to users
SERVING_ADVICE = (
    "A machine serves its checkpoints only while its peer runs. Start `frogzmq peer` on a paired machine "
    "that has trained, and check `frogzmq peers`."
)


@dataclass
class Listing:
    """One checkpoint, and the names of the machines that have it."""

    digest: str
    label: CheckpointLabel
    size: int
    holders: dict[PeerId, str] = field(default_factory=dict)

    @property
    def run(self) -> str:
        return self.label.run[:RUN_ID_CHARS] or "unknown"

    @property
    def machines(self) -> str:
        return ", ".join(sorted(self.holders.values()))

    @property
    def saved_at(self) -> str:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.label.saved_at_ms / 1000))


Run = list[Listing]
"""The checkpoints of one training run under one job name, most advanced first."""


class CheckpointCatalog:
    """The checkpoints of all reachable machines. Creating it waits for gossip if the peer is new."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        with Store.of_peer() as store:
            forget_deleted(store)
        client.refresh()
        # Wait even if a checkpoint is known already, because the other machines may have a newer one.
        if wait_s := read_snapshot(locate_runtime_dir()[0]).discovery_left_s:
            print_note("This machine's peer has just started. Waiting for the other machines.")
            time.sleep(wait_s)
        self.is_partial = report_other_protocols()

    def runs(self) -> list[Run]:
        """Return all runs, beginning with the one that saved a checkpoint last."""
        runs: dict[tuple[str, str], dict[str, Listing]] = {}
        for row in self._client.catalog():
            label = CheckpointLabel.parse(row.label)
            if label is not None and row.kind == "state":
                listings = runs.setdefault((label.job, label.run), {})
                listing = listings.setdefault(row.digest, Listing(row.digest, label, row.size))
                listing.label = max(listing.label, label)
                listing.holders[row.peer] = row.machine
        ordered = [sorted(run.values(), key=lambda item: item.label, reverse=True) for run in runs.values()]
        return sorted(
            ordered, key=lambda run: max(listing.label.saved_at_ms for listing in run), reverse=True
        )

    def runs_of(self, name: str, run_id: str) -> list[Run]:
        """Return the runs of the job that the user calls ``name``, whose IDs begin with ``run_id``.

        Raises:
            ConfigError: If there is none.
        """
        runs = self.runs()
        teams = matching_teams({f"team {run[0].label.job}" for run in runs}, name)
        named = [run for run in runs if f"team {run[0].label.job}" in teams]
        if not named:
            known = list_some([repr(job) for job in dict.fromkeys(run[0].label.job for run in runs)])
            text = f"Jobs with checkpoints: {known}." if known else "No reachable machine has a checkpoint."
            raise ConfigError(
                f"{name!r} is neither a job with a checkpoint nor a checkpoint directory. {text} "
                f"The Team needs a checkpoint= directory. {SERVING_ADVICE}"
            )
        matching = [run for run in named if run[0].label.run.startswith(run_id.lower())]
        if not matching:
            known = list_some([f"{run.run} (step {run.label.step}, {run.saved_at})" for run, *_ in named])
            raise ConfigError(f"Job {name!r} has no run {run_id!r}. Its runs are: {known}.")
        return matching


def show_checkpoints() -> None:
    with StoreClient() as client:
        catalog = CheckpointCatalog(client)
        runs = catalog.runs()
    if runs:
        table = Table("JOB", "RUN", "STEP", "SAVED", "SIZE", "MACHINES", box=None, pad_edge=False)
        for newest, *_ in runs:
            cells = (newest.label.job, newest.run, str(newest.label.step), newest.saved_at)
            table.add_row(*cells, format_bytes(newest.size), newest.machines)
        console().print(table)
    else:
        print(f"No reachable machine has a checkpoint. {SERVING_ADVICE}")
    if catalog.is_partial:
        sys.exit(EXIT_ERROR)
