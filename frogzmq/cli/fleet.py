"""The options and output of ``frogzmq add`` and ``frogzmq upgrade``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from frogzmq.base.files import expand_path
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, print_note
from frogzmq.fleet.install import UPGRADE_TIMEOUT_S

if TYPE_CHECKING:
    from frogzmq.fleet.install.rollout import Participant

Now = Annotated[
    bool,
    typer.Option(
        "--now",
        help="Do not wait for running jobs. As after a pause, elastic jobs resume, and other jobs fail "
        "unless they have --retries.",
    ),
]
Timeout = Annotated[
    float, typer.Option(min=0, help="Seconds to wait for running jobs. After that, nothing is changed.")
]


def add(  # noqa: PLR0913, PLR0917  these are the command's options
    targets: Annotated[
        list[str],
        typer.Argument(metavar="USER@HOST...", help="The machines, as you name them to ssh."),
    ],
    port: Annotated[
        int | None, typer.Option("-p", "--port", min=1, max=65535, help="The SSH port, as for ssh.")
    ] = None,
    identity: Annotated[
        Path | None, typer.Option("-i", "--identity", metavar="FILE", help="The private key, as for ssh.")
    ] = None,
    jump: Annotated[
        str | None, typer.Option("-J", "--jump", metavar="USER@HOST", help="The jump host, as for ssh.")
    ] = None,
    address: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="An address that is mapped to the machine's TCP port 29650."),
    ] = "",
    python: Annotated[
        str,
        typer.Option(
            metavar="PATH",
            help="The interpreter on those machines, such as that of an environment with torch. Default: "
            "the one that runs frogzmq there, else the python3 of your login there.",
        ),
    ] = "",
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Also let this paired machine run jobs there. Can be repeated."),
    ] = None,
    hours: Annotated[
        str | None, typer.Option(metavar="RANGE", help="When jobs may run there, such as 19:00-07:00.")
    ] = None,
    now: Now = False,
    timeout: Timeout = UPGRADE_TIMEOUT_S,
) -> None:
    """Install frogzmq on other machines over SSH, pair with them, and start their workers.

    The machines get this machine's build, and keep their own torch. One that was set up by hand is adopted,
    and upgraded once its jobs have ended. The command never runs sudo, and repeating it is safe.
    -p, -i and -J are remembered. If only SSH reaches a machine, this machine keeps a tunnel to it.

    The exit code is 1 unless all machines are ready.
    """
    from frogzmq.fabric.ssh.destination import Destination
    from frogzmq.fleet.install.add import add as add_machines

    key_file = str(expand_path(identity, environment(), "-i").absolute()) if identity else None
    if key_file and not Path(key_file).is_file():
        raise ConfigError(f"-i: There is no file {key_file}. Name your private key, as for ssh.")
    destinations = [
        Destination(target=name, port=port, identity_file=key_file, jump=jump) for name in targets
    ]
    machines = add_machines(
        destinations, python, allow or [], hours, timeout, print_note, now=now, address=address
    )
    _print_results(machines)


def upgrade(
    on: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MACHINES", help="Also upgrade these machines over SSH: 'all', or names such as ws1,ws2."
        ),
    ] = None,
    now: Now = False,
    timeout: Timeout = UPGRADE_TIMEOUT_S,
) -> None:
    """Switch peers and workers to the frogzmq that is installed on this machine, without failing a job.

    Install the new release here first. The command checks the machines, waits for their running jobs, and
    restarts them. If the new build does not start on another machine, that one returns to its old build.

    The exit code is 1 unless all machines match.
    """
    from frogzmq.fleet.install.upgrade import upgrade as upgrade_machines

    names = [name.strip() for text in on or [] for name in text.split(",")]
    _print_results(upgrade_machines(names, timeout, print_note, now=now))


def _print_results(machines: list[Participant]) -> None:
    from frogzmq.cli.jobs.tables import describe_devices
    from frogzmq.fleet.install.rollout import summarize

    for machine in machines:
        if worker := machine.worker:
            hardware = f"{describe_devices(worker.model_dump())}, {format_bytes(worker.memory_bytes)} of RAM"
            machine.result += f"\nWorker {worker.name}: {hardware}. {machine.test_result}".rstrip()
            if worker.gpu_problem:
                machine.result += f"\nwarning: {worker.gpu_problem}"
    print(summarize(machines))
    if any(machine.error for machine in machines):
        raise typer.Exit(EXIT_CHECK_FAILED)
