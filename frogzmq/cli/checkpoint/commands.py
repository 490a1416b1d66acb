"""Argument parsing for ``frogzmq checkpoint``. The docstrings are the ``--help`` output, in plain text."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from frogzmq.fleet.commands import new_app

app = new_app("List the checkpoints of all machines, or export a model's weights from one.", uses_peer=True)


@app.command()
def export(
    job: Annotated[
        str,
        typer.Argument(
            metavar="JOB",
            help="The script's file name, the name given with --job, or a checkpoint directory.",
        ),
    ],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The safetensors file to create or replace.")],
    run: Annotated[
        str,
        typer.Option(
            metavar="ID",
            help="The ID of a run, or its first characters, as 'frogzmq checkpoint list' prints it. "
            "Default: the run of JOB that saved a checkpoint last.",
        ),
    ] = "",
    last: Annotated[
        bool, typer.Option("--last", help="Write the last weights even if the run has kept the best ones.")
    ] = False,
) -> None:
    """Write the model weights in the newest checkpoint of a Team as a safetensors file.

    They are the best weights if the run has kept them, with BestWeights or a Trainer's
    load_best_model_at_end, and otherwise the last ones.

    Run it on any paired machine, during or after training. It does not need torch. The weights are fetched
    from all machines that have the checkpoint and a running peer. A checkpoint directory is read directly,
    without a peer.
    """
    from frogzmq.cli.checkpoint.export import export_weights

    export_weights(job, file, run, last=last)


@app.command("list")
def list_runs() -> None:
    """List the newest checkpoint of each training run on the reachable machines, newest first."""
    from frogzmq.cli.checkpoint.catalog import show_checkpoints

    show_checkpoints()
