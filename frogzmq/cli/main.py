"""Argument parsing for the ``frogzmq`` commands.

Each command checks its options and calls one function in another module. ``frogzmq.fleet.commands`` turns a
``FrogError`` into a one-line message. The docstrings and ``help`` texts here are the ``--help`` output and
the CLI reference, so they are plain text without backticks.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Annotated

import typer

from frogzmq.base import platform
from frogzmq.cli import options
from frogzmq.cli.fleet import add, upgrade
from frogzmq.cli.jobs.commands import jobs, logs
from frogzmq.cli.run import RunCommand, run
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import locate_runtime_dir
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, new_app, report_unknown_variables, show_version

SECTIONS = {
    "First steps": ("add", "invite", "join", "worker", "run"),
    "Follow and stop jobs": ("jobs", "logs", "peek", "stop"),
    "Models and files": ("checkpoint", "model", "store"),
    "Find problems": ("doctor", "peers", "events", "plan", "version"),
    "Manage machines": ("upgrade", "service", "peer", "allow", "deny", "forget", "keygen"),
    "Benchmarks and development": ("bench", "lab", "campaign", "sim"),
}
app = new_app(
    "Train PyTorch models on machines that differ, fail, or sit behind slow links.", SECTIONS, uses_peer=True
)
# options after the first argument are passed on, not parsed
PASS_THROUGH_ARGS = {"allow_interspersed_args": False}
DELEGATED_COMMAND = {
    **PASS_THROUGH_ARGS,
    "allow_extra_args": True,
    "ignore_unknown_options": True,
    "help_option_names": [],
}
"""Context settings for commands that pass all their arguments to a separate, lazily imported Typer app."""

ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help="TOML file with the peer's settings. Default: FROGZMQ_CONFIG if set, else the default settings.",
    ),
]
OtherMachine = Annotated[
    str,
    typer.Argument(
        metavar="PEER",
        help="The other machine's name, peer id or public key, as any frogzmq command prints it.",
    ),
]


@app.command()
def peer(
    config: ConfigFile = None,
    ephemeral: Annotated[
        bool, typer.Option("--ephemeral", help="Exit when the last job on this machine has ended.")
    ] = False,
    stop: Annotated[
        bool, typer.Option("--stop", help="Stop the running peer. This ends the jobs that use it.")
    ] = False,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            help="Restart the running peer with the installed version of frogzmq and the same settings file. "
            "This ends the jobs that use it.",
        ),
    ] = False,
) -> None:
    """Run this machine's peer in the foreground, or stop or restart the running peer.

    The peer is the daemon that handles all network traffic for the ranks on this machine. A job starts a
    temporary peer if none is running. Start one yourself to keep it running between jobs.
    """
    if restart:
        if config is not None or ephemeral or stop:
            raise ConfigError(
                "--restart keeps the peer's settings file and can only be combined with --runtime-dir. To "
                "use another file, run `frogzmq peer --stop`, then `frogzmq peer --config FILE`."
            )
        from frogzmq.fabric.client import lifecycle

        print(f"Restarted the peer (pid {lifecycle.restart(locate_runtime_dir()[0])}).")
        return
    if stop:
        if config is not None or ephemeral:
            raise ConfigError("--stop can only be combined with --runtime-dir.")
        from frogzmq.fabric.client.peer_query import PeerQuery

        report_unknown_variables()
        with PeerQuery(locate_runtime_dir()[0]) as running:
            running.stop()
            print(f"Stopped peer {running.welcome.who.name} (pid {running.welcome.pid}).")
        return
    from frogzmq.fabric.daemon.main import run

    raise typer.Exit(run(config, ephemeral=ephemeral))


app.command(cls=RunCommand, context_settings=PASS_THROUGH_ARGS)(run)


@app.command("stop")
def stop_job(
    job: Annotated[
        str,
        typer.Argument(
            metavar="JOB",
            help="The file name of the script or the sweep, the name given with --job, or the name that "
            "'frogzmq jobs' or 'frogzmq peek' shows.",
        ),
    ],
    timeout: Annotated[
        float, typer.Option(min=1, help="Seconds to wait until all members have left the job.")
    ] = 600,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Kill the processes of a job that was started with --on, without a checkpoint."
        ),
    ] = False,
    yes: options.Yes = False,
) -> None:
    """Checkpoint and stop all members of a Team, or stop any job that was started with 'frogzmq run --on'.

    A job that was started with --on can be stopped from the machines that its workers allow. Any other Team
    can be stopped from any paired machine.

    The members finish their current step, write a checkpoint if the Team has a checkpoint directory, and
    leave their training loops. If no peer is running on this machine, a temporary one is started.

    The exit code is 0 if all members have left, 1 if a member failed or its machine was lost, and 2 if the
    job was not found or did not stop in time.
    """
    from frogzmq.cli.jobs.manage import stop_named

    report_unknown_variables()
    raise typer.Exit(stop_named(job, timeout, force=force, yes=yes))


app.command()(jobs)
app.command()(logs)
app.command()(add)
app.command()(upgrade)


@app.command()
def peek(  # noqa: PLR0913  one parameter per option
    *,
    once: Annotated[
        bool,
        typer.Option("--once", help="Print the current state once, including the peer's details, and exit."),
    ] = False,
    as_json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print JSON: one line per update, or one indented document with --once or --receipts.",
        ),
    ] = False,
    interval: Annotated[float, typer.Option(min=0.05, max=3600, help="Seconds between updates.")] = 0.5,
    receipts: Annotated[
        bool, typer.Option("--receipts", help="Show the receipts of recent operations and compare them.")
    ] = False,
    web: Annotated[
        bool, typer.Option("--web", help="Serve a web dashboard, and Prometheus metrics at /metrics.")
    ] = False,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65535,
            help="With --web: the port to listen on, or 0 for any free port. Default: 29660.",
        ),
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="With --web: a host name or address that browsers on other machines use to reach this one. "
            "Can be repeated.",
        ),
    ] = None,
    bind: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS",
            help="With --web: the address to listen on. Default: loopback, or all addresses with --host.",
        ),
    ] = "",
    public_metrics: Annotated[
        bool, typer.Option("--public-metrics", help="With --web: let anyone read /metrics without a token.")
    ] = False,
    show_token: Annotated[
        bool, typer.Option("--metrics-token", help="Print the lasting bearer token of /metrics, and exit.")
    ] = False,
    directories: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="DIR",
            help="With --receipts: runtime directories of the peers to compare. "
            "Default: this machine's peer.",
        ),
    ] = None,
) -> None:
    """Monitor all machines live: training progress, metrics, stragglers and bandwidth.

    In a terminal, this machine's peer must be running. Press ? for an explanation of the keys and columns,
    and q to quit. If the output is not a terminal, the state is printed once.

    With --web, open the address that is printed. It has a new token, unless FROGZMQ_DASHBOARD_TOKEN is set.

    With --receipts, show digests of the inputs and the result of each operation instead. The job must run
    with FROGZMQ_RECEIPTS=1. The exit code is 1 if the receipts differ between machines or ranks.
    """
    from frogzmq.cli.monitor.peek import peek as show
    from frogzmq.cli.monitor.peek import show_receipts
    from frogzmq.cli.monitor.tokens import Tokens, metrics_token

    report_unknown_variables()
    if web and (once or as_json or receipts):
        raise ConfigError("--web cannot be combined with --once, --json or --receipts.")
    if not web and (host or bind or port is not None or public_metrics):
        raise ConfigError("--port, --host, --bind and --public-metrics require --web.")
    if receipts:
        difference = show_receipts(directories or [locate_runtime_dir()[0]], as_json=as_json)
        raise typer.Exit(EXIT_CHECK_FAILED if difference else 0)
    if directories:
        raise ConfigError("Directory arguments require --receipts. To select a peer, use --runtime-dir DIR.")
    directory = locate_runtime_dir()[0]
    if show_token:
        print(metrics_token(directory))
    elif web:
        from frogzmq.cli.monitor.web import serve

        serve(directory, bind, port, host or [], Tokens.create(directory, public_metrics=public_metrics))
    else:
        show(directory, once=once, as_json=as_json, interval_s=interval)


@app.command()
def events(
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep running and print new events as they occur.")
    ] = False,
    everywhere: Annotated[
        bool, typer.Option("--all", help="Show the events of all reachable machines.")
    ] = False,
    machine: Annotated[
        str,
        typer.Option(metavar="NAME", help="Show only the events of the machine with this name or peer id."),
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print each event as one line of JSON.")] = False,
) -> None:
    """Print the event log: machines that joined, left or failed, slow links, and failed operations.

    By default, this reads this machine's log from disk, so it also works after a crash. --all and --machine
    need a running peer, and show the last 200 events of each remote machine.
    """
    from frogzmq.cli.monitor.events import show_events

    show_events(follow=follow, everywhere=everywhere, machine=machine, as_json=as_json)


@app.command()
def plan(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL-SIZE",
            help="The model's number of parameters (25M, 1.3B), or its size in float32 (100MB).",
        ),
    ],
    machines: Annotated[
        str,
        typer.Option(
            metavar="LINKS",
            help="Comma-separated bandwidth of each machine, as UP or UP:DOWN (20Mbit:100Mbit,50Mbit), or "
            "the name or file of a 'frogzmq lab' layout. Give a site, whose machines share one link, as "
            "COUNT@UP or COUNT@UP:DOWN (3@20Mbit:100Mbit,2@50Mbit). Default: the bandwidth that the running "
            "peers have measured.",
        ),
    ] = "",
    step: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Compute time of one training step, without communication, such as 300ms or 2s.",
        ),
    ] = "1s",
    autocast: Annotated[
        bool,
        typer.Option(
            "--autocast",
            help="The trained weights are float32, but compute in 16 bits, as with the Trainer's bf16=True. "
            "Their gradients compress far better.",
        ),
    ] = False,
) -> None:
    """Estimate the step time of DDP, bfloat16, quantization and DiLoCo on your network, and recommend one.

    The estimate is calculated from the model size and the bandwidth. It runs no benchmark, and it ignores
    latency.
    """
    from frogzmq.cli.plan import show_plan

    show_plan(model, machines, step, autocast=autocast)


@app.command()
def keygen() -> None:
    """Print this machine's public key, creating a key pair first if there is none.

    Pass the key to 'frogzmq allow' on another machine to pair the two without an invite token.
    """
    from frogzmq.cli.pairing import print_public_key

    print_public_key()


@app.command()
def allow(
    target: Annotated[
        str,
        typer.Argument(
            metavar="KEY",
            help="The public key that 'frogzmq keygen' prints on the other machine, or that machine's name "
            "if it is already known.",
        ),
    ],
    addresses: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ADDRESS",
            help="Addresses of the other machine, as HOST or HOST:PORT. The default port is 29650. If no "
            "address is known, the other machine must connect to this one.",
        ),
    ] = None,
    name: Annotated[
        str, typer.Option("--name", help="An alias for the other machine, valid only on this machine.")
    ] = "",
    everywhere: Annotated[
        bool, typer.Option("--everywhere", help="Undo 'frogzmq deny --everywhere' on all known machines.")
    ] = False,
) -> None:
    """Authorize another machine permanently, by its public key.

    The other machine must authorize this one as well. 'frogzmq invite' and 'frogzmq join' set up both
    directions at once. This command also undoes 'frogzmq deny'.
    """
    from frogzmq.cli.pairing import allow as authorize

    authorize(target, addresses or [], name, everywhere=everywhere)


@app.command()
def deny(
    target: OtherMachine,
    everywhere: Annotated[
        bool,
        typer.Option("--everywhere", help="Revoke its key on all known machines, including offline ones."),
    ] = False,
) -> None:
    """Refuse connections from a machine, on this machine only or with --everywhere on all known machines.

    The machine is refused even if another machine introduces it or it is part of a job. 'frogzmq allow'
    undoes this.
    """
    from frogzmq.cli.pairing import deny as refuse

    refuse(target, everywhere=everywhere)


@app.command()
def forget(target: OtherMachine) -> None:
    """Remove a reinstalled or retired machine from the known hosts of all machines.

    Stop its peer first, unless it has an SSH tunnel, which this ends. Unlike a denied machine, it can join
    again with a new invite token.
    """
    from frogzmq.cli.pairing import forget as remove

    remove(target)


@app.command()
def invite(
    valid_for: Annotated[
        str, typer.Option("--for", metavar="TIME", help="How long the token is valid, such as 30m, 2h or 7d.")
    ] = "1d",
    reusable: Annotated[
        bool,
        typer.Option("--reusable", help="Create an invitation with which any number of machines can enroll."),
    ] = False,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            metavar="FILE",
            help="With --reusable, write a private file instead of printing. This revokes the file's earlier "
            "invitation.",
        ),
    ] = None,
) -> None:
    """Print a single-use invite token that pairs another machine with this one.

    Run 'frogzmq join TOKEN' on the other machine. Anyone who has the token can join, so share it privately.
    If no peer is running on this machine, one is started and keeps running in the background.

    A reusable invitation is for a scheduler's nodes, which enroll with each other while they train and are
    not paired. Give it to them in FROGZMQ_INVITATION_FILE, and set FROGZMQ_ENROLL_DIR or
    FROGZMQ_ENROLL_HOSTS. Any machine can create it, without a peer.
    """
    from frogzmq.cli import pairing

    if reusable:
        pairing.invite_many(valid_for, output)
    elif output is not None:
        raise ConfigError("--output needs --reusable. To save a single-use token, redirect the output.")
    else:
        pairing.invite(valid_for)


@app.command()
def join(
    token: Annotated[
        str,
        typer.Argument(
            metavar="TOKEN",
            help="The token that 'frogzmq invite' printed on the other machine, a file that contains it, "
            "or - to read it from standard input.",
        ),
    ],
) -> None:
    """Pair this machine permanently with the machine that created an invite token, and with its cluster.

    If no peer is running on this machine, one is started and keeps running in the background.
    """
    from frogzmq.cli.pairing import join as join_cluster

    join_cluster(token)


@app.command()
def doctor(
    other: Annotated[
        str,
        typer.Argument(
            metavar="PEER",
            help="Name, peer id or public key of another machine. If given, test the connection to it. With "
            "--device, the name of a device instead, such as cuda:1.",
        ),
    ] = "",
    device: Annotated[
        bool, typer.Option("--device", help="Check this machine's GPU or other accelerator.")
    ] = False,
) -> None:
    """Diagnose problems on this machine or on the connection to another one, and suggest fixes.

    Without PEER, check the GPU's driver, the open-file limit, shared memory, keys, disk space, the running
    peer and its connections. With PEER, check the versions, the route in each direction, the delivery of
    large messages (MTU problems) and the bandwidth.

    With --device, run a forward and backward pass and a Triton kernel on each GPU. Then run collectives, DDP
    and a Team with a join, a checkpoint and a resume on the first, compare the results with the CPU's, and
    print a report for a bug tracker. This takes about a minute and does not use the running peer.

    Each result is marked ok, note or BAD. The exit code is 1 if any result is BAD or the device is missing.
    """
    if device:
        from frogzmq.cli.doctor.device_report import report_device

        raise typer.Exit(EXIT_CHECK_FAILED if report_device(other) else 0)
    from frogzmq.cli.doctor.checks import doctor as diagnose

    raise typer.Exit(EXIT_CHECK_FAILED if diagnose(other) else 0)


@app.command()
def peers(
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """List the known machines, with the state and address of the connection to each.

    If no peer is running on this machine, the machines are listed with the state 'unknown'.
    """
    from frogzmq.cli.pairing import show_peers

    show_peers(as_json=as_json)


def _delegate(name: str, module: str, summary: str) -> None:
    """Add a command that passes its arguments to a module's ``app``, which is imported only then."""

    @app.command(name, help=summary, context_settings=DELEGATED_COMMAND)
    def command(ctx: typer.Context) -> None:
        import_module(module).app(args=ctx.args, prog_name=f"frogzmq {name}")


_delegate(
    "store",
    "frogzmq.cli.store",
    "Share files, directories and models between machines, by the digest of their content.",
)
_delegate(
    "worker",
    "frogzmq.cli.worker",
    "Run the jobs that allowed machines start with 'frogzmq run --on', or control the running worker.",
)
_delegate(
    "checkpoint",
    "frogzmq.cli.checkpoint.commands",
    "List the checkpoints of all machines, or export a model's weights from one.",
)
_delegate(
    "model",
    "frogzmq.cli.model",
    "Check whether a Hugging Face model fits on this machine, or merge an adapter into one.",
)
_delegate("bench", "frogzmq.workbench.bench.main", "Benchmark frogzmq against Gloo on this machine.")
_delegate(
    "campaign",
    "frogzmq.workbench.campaign.main",
    "Compare training runs with Gloo and with frogzmq on an emulated network, and write a report.",
)


@app.command(context_settings=DELEGATED_COMMAND)
def service(ctx: typer.Context) -> None:
    """Install or uninstall the systemd user service that keeps this machine's peer running."""
    if not platform.IS_LINUX:
        raise ConfigError(
            "`frogzmq service` needs Linux with systemd. On this system, have Task Scheduler (Windows) or "
            "launchd (macOS) run `frogzmq peer` at login."
        )
    from frogzmq.cli.service import app as command

    command(args=ctx.args, prog_name="frogzmq service")


@app.command(context_settings=DELEGATED_COMMAND)
def lab(ctx: typer.Context) -> None:
    """Emulate several machines on this one, using network namespaces connected by emulated links."""
    if not platform.IS_LINUX:
        raise ConfigError(
            "`frogzmq lab` needs Linux's network namespaces. Run it on a Linux machine or in WSL 2, or use "
            "`frogzmq bench`, `frogzmq plan` or `frogzmq sim` here."
        )
    from frogzmq.workbench.bench.lab.main import bench as measure
    from frogzmq.workbench.faults.main import team
    from frogzmq.workbench.lab.main import app as command

    command.command("bench")(measure)
    command.command("team")(team)
    command(args=ctx.args, prog_name="frogzmq lab")


@app.command()
def sim(
    scenarios: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCENARIO",
            help="Names of built-in scenarios, or TOML files. If omitted, list the built-in scenarios.",
        ),
    ] = None,
    peers: Annotated[
        list[int] | None,
        typer.Option(
            min=2,
            max=20_000,
            help="Number of peers, instead of the scenario's own. Repeat the option to compare the traffic "
            "per peer at several cluster sizes.",
        ),
    ] = None,
    seed: Annotated[
        str | None,
        typer.Option(help="Random seed, instead of the scenario's own. The same seed gives the same run."),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one line of JSON per run.")] = False,
) -> None:
    """Simulate the membership protocol with thousands of peers.

    The exit code is 1 if a run does not meet the expectations in its scenario.
    """
    from frogzmq.workbench.simulator.main import run_scenarios, show_scenarios

    if not scenarios:
        show_scenarios()
    elif not run_scenarios(scenarios, peers=peers or (), seed=seed, as_json=as_json):
        raise typer.Exit(EXIT_CHECK_FAILED)


app.command("version")(show_version)
