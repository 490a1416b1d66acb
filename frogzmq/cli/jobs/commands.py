"""Argument parsing for ``frogzmq jobs`` and ``frogzmq logs``.

The command's docstrings and ``help`` texts are the ``--help`` output, so they are plain text. The heavy
modules are imported only when a command runs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from frogzmq.cli.options import Yes
from frogzmq.errors import ConfigError


def jobs(
    job: Annotated[
        str, typer.Argument(metavar="JOB", help="List only this job, or compare the lines of this sweep.")
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
    everything: Annotated[
        bool, typer.Option("--all", help="Also list older jobs, and all lines of long sweeps.")
    ] = False,
    *,
    sort: Annotated[
        str,
        typer.Option(
            metavar="METRIC",
            help="Sort a sweep's lines by this metric, lowest first. Default: the metric that selects the "
            "saved model, or else the evaluation loss or the last loss.",
        ),
    ] = "",
    descending: Annotated[
        bool, typer.Option("--descending", help="With --sort, put the highest value first.")
    ] = False,
    csv: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write a sweep's table to this CSV file. With -, print the CSV."),
    ] = None,
) -> None:
    """List the queued, running and recent jobs, and the workers.

    Any machine that the workers allow lists their jobs, and the one that launched a job also lists it after
    they have deleted it. A run without --on is listed everywhere while it trains, and afterward on its own
    machines. The exit code is 2 if every worker refuses this machine, or if another protocol hides jobs.
    """
    from frogzmq.cli.jobs.overview import show_jobs

    if descending and not sort:
        raise ConfigError("--descending needs a metric, as in --sort accuracy --descending.")
    if csv and as_json:
        raise ConfigError("Use either --csv or --json.")
    show_jobs(job, as_json=as_json, everything=everything, sort=sort, descending=descending, csv=csv)


def logs(
    job: Annotated[
        str,
        typer.Argument(
            metavar="JOB",
            help="The name of a job or a sweep, the full name that 'frogzmq jobs' shows, or the start of its "
            "id. Default: the newest job that has not ended, preferably this machine's, or else the newest "
            "job.",
        ),
    ] = "",
    follow: Annotated[
        bool,
        typer.Option("--follow", "-f", help="Print new output until the job ends. Ctrl-C only detaches."),
    ] = False,
    output: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Store the job's results in this directory, or as this file if its output is one. Without "
            "-f, a running job's current files are fetched. Default: with -f on the machine that launched "
            "the job, the path of 'frogzmq run --output'. For a sweep, {n} stands for each line's number.",
        ),
    ] = None,
    *,
    other_files: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Store the files that the job wrote outside its output in this directory. Default: with "
            "-f on the machine that launched the job, they return to the project if they are at most 1 GiB.",
        ),
    ] = None,
    tail: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            help="Print only the last N lines so far, or those of each job of a sweep. With -f, new output "
            "follows.",
        ),
    ] = None,
    machine: Annotated[
        str | None, typer.Option(metavar="NAME", help="Print only this machine's output.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Print the output of a job or a sweep that was started with 'frogzmq run --on', and fetch its results.

    The machines' lines are merged by time. Run it on any machine that the job's workers allow. With -f, the
    exit code is that of the job.
    """
    from frogzmq.cli.jobs.manage import show_logs
    from frogzmq.fleet.remote.launcher.session.conclusion import Destinations
    from frogzmq.fleet.remote.launcher.session.logs import Selection

    destinations, selection = Destinations(output, other_files), Selection(machine, tail)
    raise typer.Exit(show_logs(job, destinations, selection, follow=follow, yes=yes))
