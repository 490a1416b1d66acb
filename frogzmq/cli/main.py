"""The commands: each parses its arguments, calls one function, and turns an error into one line."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from frogzmq.commands import DIFFERENT, new_app, show_version
from frogzmq.config import as_range, locate_runtime_dir, unknown_variables
from frogzmq.errors import ConfigError

app = new_app("A torch.distributed backend over a ZeroMQ gossip fabric.")
REST = {"allow_interspersed_args": False}  # options behind the first argument belong to what it names
OTHERS = {**REST, "allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}
"""For commands that have their own options and commands, and are loaded only when they are called."""

ConfigFile = Annotated[
    Path | None, typer.Option("--config", metavar="FILE", help="Settings (TOML). Default: FROGZMQ_CONFIG.")
]
RuntimeDir = Annotated[
    Path | None,
    typer.Option("--runtime-dir", metavar="DIR", help="The peer's folder. Default: FROGZMQ_RUNTIME_DIR."),
]
OtherMachine = Annotated[
    str, typer.Argument(metavar="PEER", help="Name, peer id or key, as any frogzmq command prints it.")
]


@app.command()
def peer(
    config: ConfigFile = None,
    runtime: RuntimeDir = None,
    ephemeral: Annotated[bool, typer.Option("--ephemeral", help="End with the last job.")] = False,
    stop: Annotated[bool, typer.Option("--stop", help="Stop the running peer instead.")] = False,
    restart: Annotated[
        bool, typer.Option("--restart", help="Restart the running peer with this release instead.")
    ] = False,
) -> None:
    """Run this machine's peer in the foreground, or stop the one that runs."""
    if restart:
        if config is not None or ephemeral or stop:
            raise ConfigError(
                "--restart keeps the peer's settings file and goes with --runtime-dir only. To use another "
                "file, run `frogzmq peer --stop`, then `frogzmq peer --config FILE`."
            )
        from frogzmq.client import lifecycle

        print(f"restarted the peer (pid {lifecycle.restart(locate_runtime_dir(explicit=runtime)[0])})")
        return
    if stop:
        if config is not None or ephemeral:
            raise ConfigError("--stop goes with --runtime-dir only")
        _tell_unknown_variables()
        _stop(locate_runtime_dir(explicit=runtime)[0])
        return
    from frogzmq.daemon.main import run

    raise typer.Exit(run(config, ephemeral=ephemeral, directory=runtime))


@app.command(context_settings=REST)
def run(
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="What each rank runs.")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARGS", help="What it is given.")] = None,
    nnodes: Annotated[
        str, typer.Option(metavar="N", help="Machines that take part; LEAST:MOST for a script with a Team.")
    ] = "1",
    nproc_per_node: Annotated[int, typer.Option(min=1, max=4096, help="Ranks on this machine.")] = 1,
    job: Annotated[str, typer.Option(help="Name under which they meet. Default: the script's.")] = "",
    node_rank: Annotated[
        int, typer.Option(min=-1, max=4095, help="This machine's place in the order of ranks. Default: any.")
    ] = -1,
    module: Annotated[bool, typer.Option("-m", "--module", help="SCRIPT is a module's name.")] = False,
    timeout: Annotated[
        float, typer.Option(min=1, help="Seconds to wait for a fixed number of machines.")
    ] = 1800,
    runtime: RuntimeDir = None,
) -> None:
    """Run a training script on several machines: start this on each, in any order.

    The machines' peers must know each other. Ends with code 0 where every rank did.
    """
    from frogzmq.cli.run import Launcher, LaunchOrder, run_members

    _tell_unknown_variables()
    command = [sys.executable, *(["-m"] if module else []), script, *(arguments or [])]
    name = job or Path(script).name
    low, high = as_range(nnodes, "--nnodes")
    order = LaunchOrder(command, name[:64], low, nproc_per_node, node_rank, timeout)
    if ":" in nnodes:
        if node_rank >= 0:
            raise ConfigError(f"--node-rank does not go with --nnodes {nnodes}: a team has no fixed ranks")
        raise typer.Exit(run_members(order, high, runtime))
    raise typer.Exit(Launcher(order, runtime).run())


@app.command()
def peek(  # noqa: PLR0913  what can be chosen
    *,
    once: Annotated[bool, typer.Option("--once", help="Look once and end.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="JSON: indented, or a line per look.")] = False,
    interval: Annotated[float, typer.Option(min=0.05, max=3600, help="Seconds between two looks.")] = 0.5,
    runtime: RuntimeDir = None,
    receipts: Annotated[bool, typer.Option("--receipts", help="Show the receipts that peers keep.")] = False,
    web: Annotated[bool, typer.Option("--web", help="Serve a page, and /metrics for Prometheus.")] = False,
    port: Annotated[
        int | None, typer.Option(min=0, max=65535, help="Of the page. Default: 29660; 0: any free one.")
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Also answer others that call this machine so; may be repeated."),
    ] = None,
    bind: Annotated[
        str, typer.Option(metavar="ADDRESS", help="Where it listens. Default: loopback; with --host, all.")
    ] = "",
    folders: Annotated[
        list[Path] | None,
        typer.Argument(metavar="DIR", help="With --receipts: folders of peers, which are compared."),
    ] = None,
) -> None:
    """Show all machines live: jobs, who waits for whom, lines, and whose contributions have arrived.

    With --receipts: what was reduced into what, op by op; ends with code 1 where machines or ranks differ.
    """
    from frogzmq.cli.peek import peek as show

    _tell_unknown_variables()
    if web and (once or as_json or receipts):
        raise ConfigError("--web does not go with --once, --json or --receipts")
    if not web and (host or bind or port is not None):
        raise ConfigError("--port, --host and --bind go with --web only")
    if receipts:
        from frogzmq.cli.peek import show_receipts

        found = show_receipts(folders or [locate_runtime_dir(explicit=runtime)[0]], as_json=as_json)
        raise typer.Exit(DIFFERENT if found else 0)
    if folders:
        raise ConfigError("folders of several peers go with --receipts only; use --runtime-dir DIR")
    directory = locate_runtime_dir(explicit=runtime)[0]
    if web:
        from frogzmq.cli.monitor.web import serve

        serve(directory, bind, port, host or [])
    else:
        show(directory, once=once, as_json=as_json, interval_s=interval)


@app.command()
def events(
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on with new ones.")] = False,
    everywhere: Annotated[bool, typer.Option("--all", help="Of all machines that answer.")] = False,
    machine: Annotated[str, typer.Option(metavar="NAME", help="Of that machine.")] = "",
    as_json: Annotated[bool, typer.Option("--json", help="A line of JSON for each.")] = False,
    runtime: RuntimeDir = None,
) -> None:
    """Print this machine's event log: who came, who went and why, slow lines, failed operations."""
    from frogzmq.cli.monitor.events import show_events

    directory = locate_runtime_dir(explicit=runtime)[0]
    show_events(directory, follow=follow, everywhere=everywhere, machine=machine, as_json=as_json)


@app.command()
def plan(
    model: Annotated[
        str, typer.Argument(metavar="MODEL-SIZE", help="Bytes in float32 (100MB), or parameters (25M, 1.3B).")
    ],
    machines: Annotated[
        str,
        typer.Option(
            metavar="LINES",
            help="UP or UP:DOWN of each (20Mbit:100Mbit,50Mbit), or a lab's layout. Default: as measured.",
        ),
    ] = "",
    step: Annotated[str, typer.Option(metavar="TIME", help="How long a machine computes one step.")] = "1s",
    runtime: RuntimeDir = None,
) -> None:
    """Say what each way of exchanging gradients costs over your lines, and which one fits."""
    from frogzmq.cli.plan import show_plan

    show_plan(model, machines, step, locate_runtime_dir(explicit=runtime)[0])


@app.command()
def keygen(runtime: RuntimeDir = None) -> None:
    """Print this machine's public key; make its pair of keys where it has none."""
    from frogzmq.cli.hosts import own_key

    own_key(runtime)


@app.command()
def allow(
    who: Annotated[
        str,
        typer.Argument(
            metavar="KEY", help="What 'frogzmq keygen' prints on that machine, or its name if it is known."
        ),
    ],
    addresses: Annotated[
        list[str] | None, typer.Argument(metavar="ADDRESS", help="Where to dial it: 192.168.1.7[:29650]")
    ] = None,
    name: Annotated[str, typer.Option("--name", help="An alias for it on this machine.")] = "",
    everywhere: Annotated[
        bool, typer.Option("--everywhere", help="Undo 'frogzmq deny --everywhere' on all known machines.")
    ] = False,
    runtime: RuntimeDir = None,
) -> None:
    """Authorize a machine permanently, and dial it at these addresses. It must allow this one as well."""
    from frogzmq.cli.hosts import allow as authorize

    authorize(runtime, who, addresses or [], name, everywhere=everywhere)


@app.command()
def deny(
    who: OtherMachine,
    everywhere: Annotated[
        bool,
        typer.Option("--everywhere", help="Revoke its key on all known machines, including offline ones."),
    ] = False,
    runtime: RuntimeDir = None,
) -> None:
    """Refuse a machine on this machine only, or with --everywhere on all known machines.

    It is refused even if another machine introduces it or a job names it. 'frogzmq allow' undoes this.
    """
    from frogzmq.cli.hosts import deny as refuse

    refuse(runtime, who, everywhere=everywhere)


@app.command()
def forget(who: OtherMachine, runtime: RuntimeDir = None) -> None:
    """Remove the entry of a reinstalled or retired machine from all known machines.

    Unlike a denied machine, it can join again with a new invitation.
    """
    from frogzmq.cli.hosts import forget as remove

    remove(runtime, who)


@app.command()
def invite(
    lasts: Annotated[str, typer.Option("--for", metavar="TIME", help="How long: '30m', '2h', '7d'.")] = "1d",
    runtime: RuntimeDir = None,
) -> None:
    """Print a token with which one other machine can join, once, by 'frogzmq join TOKEN'."""
    from frogzmq.cli.hosts import invite as ask_in

    ask_in(runtime, lasts)


@app.command()
def join(
    token: Annotated[
        str,
        typer.Argument(
            metavar="TOKEN",
            help="What 'frogzmq invite' printed there, or a file that has it; -: standard input.",
        ),
    ],
    runtime: RuntimeDir = None,
) -> None:
    """Join the machine that gave the token, and all that it knows, for good."""
    from frogzmq.cli.hosts import join as enter

    enter(runtime, token)


@app.command()
def doctor(
    other: Annotated[
        str, typer.Argument(metavar="PEER", help="Another machine: look at the way there.")
    ] = "",
    runtime: RuntimeDir = None,
) -> None:
    """Look for what is wrong on this machine, or between it and another one, and say how to mend it.

    Ends with code 1 where something is bad.
    """
    from frogzmq.cli.doctor import doctor as look

    raise typer.Exit(DIFFERENT if look(runtime, other) else 0)


@app.command()
def peers(
    as_json: Annotated[bool, typer.Option("--json", help="For scripts.")] = False, runtime: RuntimeDir = None
) -> None:
    """List the known machines, and whether there is a link to each now."""
    from frogzmq.cli.hosts import show

    show(runtime, as_json=as_json)


@app.command(context_settings=OTHERS)
def service(ctx: typer.Context) -> None:
    """Install or uninstall the systemd user service that keeps this machine's peer running."""
    from frogzmq.cli.service import app as command

    command(args=ctx.args, prog_name="frogzmq service")


@app.command(context_settings=OTHERS)
def bench(ctx: typer.Context) -> None:
    """Compare frogzmq with Gloo on this machine."""
    from frogzmq.workbench.bench.main import app as command

    command(args=ctx.args, prog_name="frogzmq bench")


@app.command(context_settings=OTHERS)
def lab(ctx: typer.Context) -> None:
    """Run things on machines that stand apart, on this one: namespaces joined by emulated links."""
    from frogzmq.workbench.bench.lab.main import bench as measure
    from frogzmq.workbench.drills.main import team
    from frogzmq.workbench.lab.main import app as command

    command.command("bench")(measure)
    command.command("team")(team)
    command(args=ctx.args, prog_name="frogzmq lab")


@app.command(context_settings=OTHERS)
def campaign(ctx: typer.Context) -> None:
    """Train by Gloo and by frogzmq in turns over the links of a lab, and report."""
    from frogzmq.workbench.campaign.main import app as command

    command(args=ctx.args, prog_name="frogzmq campaign")


@app.command()
def sim(
    scenarios: Annotated[
        list[str] | None, typer.Argument(metavar="SCENARIO", help="A name, or a file; none: list them.")
    ] = None,
    peers: Annotated[
        list[int] | None,
        typer.Option(min=2, max=20_000, help="How many instead; given again, the cost is compared."),
    ] = None,
    seed: Annotated[str | None, typer.Option(help="Another course of events; one seed, one course.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="A line of JSON for each run.")] = False,
) -> None:
    """Simulate the membership of thousands of peers.

    Ends with code 1 where bounds are broken.
    """
    from frogzmq.workbench.simulator.main import play, show_scenarios

    if scenarios:
        raise typer.Exit(0 if play(scenarios, peers=peers or (), seed=seed, as_json=as_json) else DIFFERENT)
    show_scenarios()


app.command("version")(show_version)


def _tell_unknown_variables() -> None:
    for text in unknown_variables():
        print(f"frogzmq: warning: {text}", file=sys.stderr)


def _stop(directory: Path) -> None:
    from frogzmq.cli.query import PeerQuery

    with PeerQuery(directory) as running:
        running.stop()
        print(f"stopped peer {running.welcome.who.name} (pid {running.welcome.pid})")
