"""``frogzmq worker``: runs jobs for allowed machines, and lets this machine's owner control that."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from frogzmq.base.files import disk_of
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, ServiceUnavailable
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.machines import NamedMachine, find_allowable, find_machine, read_machines
from frogzmq.fabric.config import environment, locate_runtime_dir, state_dir
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.wire.launch import CleanRequest, Done, JobState, WorkerStatus
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.commands import CONTEXT_SETTINGS, EXIT_CHECK_FAILED, Commands, RuntimeDir
from frogzmq.fleet.remote.channel import WorkerChannel, read_status
from frogzmq.fleet.remote.hours import ANY_TIME, parse_hours
from frogzmq.fleet.remote.names import quote_job
from frogzmq.fleet.remote.worker.lock import (
    OTHER_PROTOCOL_TEXT,
    exclusive,
    has_worker_with_other_protocol,
    is_upgrading,
)
from frogzmq.fleet.remote.worker.settings import (
    DRAINING_TEXT,
    Policy,
    SettingsFile,
    WorkerSettings,
    describe_allowed,
    worker_dir,
)

if TYPE_CHECKING:
    from frogzmq.fleet.remote.worker.usage import Usage

STATUS_TIMEOUT_S = 10.0
CLEAN_TIMEOUT_S = 1800.0
_HOURS_HELP = f"local times at which jobs may run, such as 19:00-07:00, or '{ANY_TIME}'"

app = typer.Typer(
    cls=Commands,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings=CONTEXT_SETTINGS,
)
MachineName = Annotated[
    str, typer.Argument(metavar="NAME", help="The other machine's name, peer id or public key.")
]


@app.callback(invoke_without_command=True)
def worker(
    ctx: typer.Context,
    allowed: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="NAME", help="Let this machine run jobs here. Can be repeated."),
    ] = None,
    hours: Annotated[str | None, typer.Option(metavar="RANGE", help=f"The {_HOURS_HELP}.")] = None,
    runtime_dir: RuntimeDir = None,
) -> None:
    """Run the jobs that allowed machines start with 'frogzmq run --on'.

    A job runs with all rights of this user, so allow only machines whose users you trust. The allowed
    machines and the hours are remembered. Without a command, the worker runs in the foreground until Ctrl-C.
    """
    if ctx.invoked_subcommand is not None:
        if allowed or hours is not None:
            raise ConfigError(f"--allow and --hours cannot be combined with `{ctx.invoked_subcommand}`.")
        return
    from frogzmq.fleet.remote.worker.main import WorkerProcess

    directory = locate_runtime_dir()[0]
    with exclusive(state_dir(directory)):
        settings = configure(directory, allowed or [], hours)
        if settings.allowed:
            advice = "Allowed machines can run any code as this user. Press Ctrl-C to stop the worker."
        else:
            advice = "No other machine is allowed yet. To allow one, run `frogzmq worker allow NAME`."
        print(advice, flush=True)
        with RemoteCalls(directory, persistent=True) as calls:
            WorkerProcess(calls, dict(environment())).run()


@app.command()
def allow(name: MachineName) -> None:
    """Let a machine start, list and stop jobs here, and read their logs.

    The permission belongs to the machine's key, not to its name.
    """
    directory = locate_runtime_dir()[0]
    machine = find_allowable(directory, name)
    if machine.is_local:
        print("This machine is always allowed.")
        return
    with SettingsFile(state_dir(directory)).edit() as settings:
        settings.allow(machine.key, machine.name, machine.host)
    _print(f"{machine} can now run any code on this machine as this user, while `frogzmq worker` runs.")


@app.command()
def deny(name: MachineName) -> None:
    """Withdraw a machine's permission, and stop its jobs. It stays paired."""
    directory = locate_runtime_dir()[0]
    machines = read_machines(directory)[0]
    with SettingsFile(state_dir(directory)).edit() as settings:
        pinned = [NamedMachine(peer_id_of(key), label, key) for key, label in settings.allowed.items()]
        # The name under which a machine was allowed takes precedence, even if another machine has it now.
        targets = [machine for machine in pinned if name in (machine.name, machine.peer)]
        known = {machine.peer for machine in machines}
        machines += [machine for machine in pinned if machine.peer not in known]
        machine = find_machine(targets or machines, name)
        if machine.is_local:
            raise ConfigError("This machine is always allowed. To run no jobs, use `frogzmq worker pause`.")
        if settings.allowed.pop(machine.key, None) is None:
            _print(f"{machine} was not allowed. The worker runs jobs from {describe_allowed(settings)}.")
            return
    _print(f"{machine} can no longer use the worker. If it has jobs here, they are stopped.")


@app.command("hours")
def set_hours(
    hours: Annotated[str, typer.Argument(metavar="RANGE", help=f"The {_HOURS_HELP}.")],
) -> None:
    """Set the times of day at which jobs may run. At other times, the worker is paused."""
    settings = configure(locate_runtime_dir()[0], [], hours)
    print(f"The worker's hours are {settings.hours}." if settings.hours else "Jobs may run at any time.")


@app.command()
def pause() -> None:
    """Free this machine until 'frogzmq worker resume'.

    The processes of an elastic job leave their team and exit within 10 seconds, and the other machines
    continue. A job with a fixed number of machines fails.
    """
    with SettingsFile(state_dir(locate_runtime_dir()[0])).edit() as settings:
        settings.paused = True
    print("The worker is paused until `frogzmq worker resume`. A running job exits within seconds.")


@app.command()
def drain() -> None:
    """Finish the running jobs, and take no new ones.

    The worker still serves its queue, logs and results. This lasts until 'frogzmq worker resume'.
    """
    state = state_dir(locate_runtime_dir()[0])
    if has_worker_with_other_protocol(state):  # it may be unable to read the setting
        raise ConfigError(OTHER_PROTOCOL_TEXT)
    with SettingsFile(state).edit() as settings:
        settings.draining = True
    print("The worker takes no new jobs until `frogzmq worker resume`. Any running jobs continue.")


@app.command()
def resume() -> None:
    """End a pause or a drain. A paused job starts again and rejoins its team."""
    with SettingsFile(state_dir(locate_runtime_dir()[0])).edit() as settings:
        settings.paused = False
        settings.draining = False
    print(settings.unavailable(datetime.now()) or "The worker is resumed.")
    if is_upgrading(worker_dir(state_dir(locate_runtime_dir()[0]))):
        print("It takes no new jobs until the upgrade that is in progress has ended.")


@app.command()
def status() -> None:
    """Show whether the worker is running, what it allows, its disk use, and its recent jobs.

    The exit code is 1 if it is not running.
    """
    directory = locate_runtime_dir()[0]
    state = state_dir(directory)
    settings = Policy(state, "").settings
    has_other_protocol = has_worker_with_other_protocol(state)
    report = None if has_other_protocol else query_status(directory)
    running = "is not running. Start it with `frogzmq worker`." if report is None else "is running."
    if has_other_protocol:
        print(OTHER_PROTOCOL_TEXT)
    else:
        print(f"The worker's process {running} {settings.unavailable(datetime.now())}".strip())
    if report is not None and report.draining:
        _print(report.draining)
    elif settings.draining:
        print(DRAINING_TEXT)
    _print(f"Allowed: {describe_allowed(settings)}")
    print(f"Hours: {settings.hours or ANY_TIME}")
    _print_usage(directory)
    if report is None:
        raise typer.Exit(EXIT_CHECK_FAILED)
    if report.no_space:
        print("It has no space for new jobs. To free some, run `frogzmq worker clean`.")
    if waiting := sum(entry.state is JobState.QUEUED and not entry.backup for entry in report.queue):
        print(f"Queued jobs that wait while this worker is off: {waiting:,}. `frogzmq jobs` lists them.")
    print("Jobs:" if report.jobs else "Jobs: none")
    for job in report.jobs:
        results = f", with {job.results} results" if job.results.must_be_kept else ""
        name = f"{job.full_name} (attempt {job.attempt.number})" if job.attempt else job.full_name
        _print(f"  {name} from {job.launcher_name}: {job.state}{results}. {job.detail}".rstrip())


@app.command()
def clean(
    jobs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="JOB",
            help="Also delete the unfetched files of these jobs, given by the full names that 'frogzmq "
            "worker status' shows.",
        ),
    ] = None,
    unfetched: Annotated[
        bool, typer.Option("--unfetched", help="Also delete the unfetched files of all jobs.")
    ] = False,
) -> None:
    """Free disk space: delete the files and logs of jobs that have ended, and all caches.

    Unfetched results and other files, and the logs of queued jobs that their launcher has not copied, are
    kept unless you name their jobs or pass --unfetched. So is everything that a running or queued job uses.
    """
    from frogzmq.fleet.remote.worker.storage import clean_while_stopped, find_ended_jobs

    directory = locate_runtime_dir()[0]
    state = state_dir(directory)
    discard = find_ended_jobs(worker_dir(state), None if unfetched else jobs or [])
    before = _measure(directory).total
    if query_status(directory) is None:
        with exclusive(state):
            clean_while_stopped(worker_dir(state), directory, environment(), discard)
    else:
        keys = load_or_create(state)
        with RemoteCalls(directory) as calls:
            WorkerChannel(calls, keys).request(
                keys.public, CleanRequest(discard=discard), Done, CLEAN_TIMEOUT_S
            )
    after = _measure(directory)
    _print(f"Freed {format_bytes(max(before - after.total, 0))}. {after}")
    if after.unfetched:
        _print(
            "Unfetched results were kept. To delete them too, run `frogzmq worker clean "
            f"{quote_job(max(after.unfetched, key=after.unfetched.__getitem__))}`, or pass --unfetched."
        )


def _measure(directory: Path) -> Usage:
    from frogzmq.fabric.store.disk import Store
    from frogzmq.fleet.remote.worker.usage import Usage

    with Store.of_peer(directory) as store:
        return Usage.measure(worker_dir(state_dir(directory)), store)


def _print_usage(directory: Path) -> None:
    usage, disk = _measure(directory), disk_of(worker_dir(state_dir(directory)))
    _print(f"Disk use: {format_bytes(usage.total)}, with {format_bytes(disk.free)} free on {disk.mount}")
    for name, size in usage.parts.items():
        _print(f"  {format_bytes(size):>10}  {name}")


def configure(directory: Path, allowed: list[str], hours: str | None) -> WorkerSettings:
    """Store the options ``--allow`` and ``--hours`` for the peer in ``directory``."""
    new_hours = None if hours is None else parse_hours(hours)
    machines = [find_allowable(directory, name) for name in allowed]
    with SettingsFile(state_dir(directory)).edit() as settings:
        for machine in machines:
            if not machine.is_local:
                settings.allow(machine.key, machine.name, machine.host)
        settings.hours = settings.hours if new_hours is None else new_hours
    return settings


# The upgrades of other releases import this function, so its module and name must not change.
def query_status(directory: Path) -> WorkerStatus | None:
    """Ask this machine's worker for its status. Returns None if it is not running."""
    if is_listening(directory):
        keys = load_or_create(state_dir(directory))
        with RemoteCalls(directory) as calls, suppress(ServiceUnavailable):
            return read_status(WorkerChannel(calls, keys), keys.public, STATUS_TIMEOUT_S)
    return None


def _print(text: str) -> None:
    print(printable(text))
