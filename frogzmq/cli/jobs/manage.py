"""``frogzmq logs`` and ``frogzmq stop``, which ask before they touch another machine's job."""

from __future__ import annotations

import sys
from functools import partial

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep
from frogzmq.fleet.remote.launcher.session.attach import attach, look_up
from frogzmq.fleet.remote.launcher.session.conclusion import Destinations, check_destinations
from frogzmq.fleet.remote.launcher.session.logs import Selection
from frogzmq.fleet.remote.launcher.session.stop import stop


def show_logs(
    name: str,
    destinations: Destinations,
    selection: Selection,
    *,
    follow: bool,
    yes: bool,
) -> int:
    """Print the output of a job or a sweep, and return the command's exit code."""
    with JobDisplay("logs") as display, open_cluster(needed="all") as cluster:
        job, answers = look_up(cluster, name)
        destinations = check_destinations(job, destinations, follow)
        _confirm_owner(job, cluster.calls.me.peer, "Fetch its files" if any(destinations) else "", yes=yes)
        return attach(cluster, job, answers, destinations, display, until_end=follow, selection=selection)


def stop_named(name: str, timeout_s: float, *, force: bool, yes: bool) -> int:
    """Stop a job, a sweep or a team, and return the command's exit code."""
    confirm = partial(_confirm_owner, action="Kill it" if force else "Stop it", yes=yes)
    with JobDisplay("stop") as display:
        return stop(name, display, confirm, force=force, timeout_s=timeout_s)


def _confirm_owner(job: Job | Sweep, me: str, action: str, *, yes: bool) -> None:
    """Name the owner of another machine's job. On a terminal, ask before the ``action``, if there is one."""
    if job.info.launcher == me:
        return
    kind = "Sweep" if isinstance(job, Sweep) else "Job"
    text = printable(f"{kind} {job.full_name} belongs to {job.info.launcher_name}, which launched it.")
    if yes or not action or not (sys.stdin and sys.stdin.isatty()):
        print(text, file=sys.stderr, flush=True)
        return
    print(f"{text} {action}? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ConfigError("Nothing was done. `frogzmq jobs` shows the full name of each job.")
