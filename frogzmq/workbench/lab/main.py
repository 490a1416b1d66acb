"""The ``frogzmq lab`` commands, which manage emulated network testbeds."""

from __future__ import annotations

import json
import shlex
import signal
from contextlib import ExitStack
from dataclasses import asdict
from typing import Annotated

import typer

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import bytes_in
from frogzmq.fleet.commands import new_app
from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab, LabManifest, list_labs, take_down
from frogzmq.workbench.lab.layout import Congestion, known_layouts, load_layout
from frogzmq.workbench.processes import interrupt_on_signals

app = new_app(
    "Emulate a network of machines on this one, using network namespaces and links with configurable "
    "bandwidth, delay and loss. Requires Linux and root."
)
LayoutArgument = Annotated[
    str,
    typer.Argument(
        metavar="LAYOUT", help="A layout name from 'frogzmq lab list', or the path of a layout file."
    ),
]
CongestionOption = Annotated[
    Congestion | None,
    typer.Option("--cc", case_sensitive=False, help="TCP congestion control. Defaults to the layout's."),
]
DeclareOption = Annotated[
    bool, typer.Option("--declare", help="Set each peer's uplink and downlink settings from the layout.")
]
SeedOption = Annotated[int, typer.Option(help="Random seed for packet loss and jitter.")]
NameOption = Annotated[
    str, typer.Option("--name", help="Name of the lab. Defaults to the name of the layout.")
]


def parse_bytes(text: str, option: str) -> int:
    """Parse a size such as 8MB. Raises ``ConfigError``, which names ``option``, if it is invalid."""
    try:
        return bytes_in(text)
    except ValueError as error:
        raise ConfigError(f"Invalid value {text!r} for {option}. It must be {error}.") from None


def _new_lab(layout: str, cc: Congestion | None, name: str, seed: int) -> Lab:
    """Return the lab that the options describe. From now on, signals interrupt the command."""
    loaded_layout = load_layout(layout)
    interrupt_on_signals()
    name = name or layout.lower().removesuffix(".toml").rsplit("/", 1)[-1]
    return Lab(loaded_layout, name, congestion=cc or loaded_layout.congestion, seed=seed)


@app.command("list")
def list_() -> None:
    """List the available layouts and the running labs."""
    for name in sorted(known_layouts()):
        print(f"{name:20} {load_layout(name).about}")
    for manifest in list_labs():
        print(
            f"Running: {manifest.name} ({len(manifest.namespaces)} machines). "
            f"Stop it with `frogzmq lab down {manifest.name}`."
        )


@app.command()
def up(
    layout: LayoutArgument,
    cc: CongestionOption = None,
    name: NameOption = "",
    seed: SeedOption = 1,
    detach: Annotated[
        bool,
        typer.Option("--detach", help="Exit and leave the lab running. Stop it with 'frogzmq lab down'."),
    ] = False,
) -> None:
    """Start a lab and keep it running until Ctrl-C.

    Prints each machine's addresses and a command that opens a shell on it.
    """
    with ExitStack() as stack:
        lab = stack.enter_context(_new_lab(layout, cc, name, seed))
        for index, host in enumerate(lab.layout.hosts):
            addresses = " ".join(lab.hostnames(index))
            print(f"{host.name:16} {addresses:12} {shlex.join(lab.command(index, ['bash']))}")
        for uplink in lab.layout.uplinks:
            print(f"Behind the shared uplink {uplink.name}: {', '.join(uplink.hosts)}.")
        if detach:
            stack.pop_all()
            print(f"The lab is up. Stop it with `frogzmq lab down {lab.manifest.name}`.")
            return
        print("The lab is up. Press Ctrl-C to stop it.", flush=True)
        signal.pause()


@app.command(context_settings={"ignore_unknown_options": True})
def run(
    layout: LayoutArgument,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="COMMAND", help="The command for each rank. Put it after --."),
    ] = None,
    cc: CongestionOption = None,
    ranks_per_host: Annotated[int, typer.Option(min=1, max=64, help="Number of ranks per machine.")] = 1,
    name: NameOption = "",
    seed: SeedOption = 1,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", help="Stop the command after this long. 0 means no timeout.")
    ] = 0.0,
) -> None:
    """Start a lab, run a command once per rank, and remove the lab.

    Example: frogzmq lab run homes -- python train.py
    """
    if not command:
        raise ConfigError(
            "No command was given. Put it after --, for example: frogzmq lab run homes -- python train.py"
        )
    from frogzmq.workbench.lab.run import run as run_ranks

    with _new_lab(layout, cc, name, seed) as lab:
        code = run_ranks(lab, command, ranks_per_host, timeout_s=timeout)
    raise typer.Exit(code if 0 <= code < 128 else 1)


@app.command("set")
def set_(
    lab: Annotated[str, typer.Argument(help="Name of a running lab.")],
    what: Annotated[
        str,
        typer.Argument(
            help="What to change: a machine, a shared uplink, a network, or the path between two machines or "
            "sites (a:b for both directions, 'a>b' for one). Without KEY=VALUE arguments, this is a layout "
            "to apply to the whole lab."
        ),
    ],
    changes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE", help="New values, as in a layout file: up=4Mbit, delay=80ms or loss=1%."
        ),
    ] = None,
) -> None:
    """Change the links of a running lab.

    Example: frogzmq lab set homes home-1 up=2Mbit
    """
    manifest = _find_lab(lab)
    if not changes:
        manifest.apply_layout(load_layout(what))
        return
    pairs = dict(change.split("=", 1) for change in changes if "=" in change)
    if len(pairs) != len(changes):
        raise ConfigError(
            f"Invalid changes {' '.join(changes)!r}. "
            "Write each change as KEY=VALUE, and use each key only once."
        )
    manifest.apply_layout(manifest.current_layout.with_changes(what, pairs))


@app.command()
def stats(lab: Annotated[str, typer.Argument(help="Name of a running lab.")]) -> None:
    """Print the traffic counters of a running lab's links as JSON."""
    manifest = _find_lab(lab)
    layout = manifest.current_layout
    counters = asdict(Emulator(manifest.control_path).stats())
    if uplinks := counters.pop("uplinks"):
        counters["uplinks"] = dict(zip((uplink.name for uplink in layout.uplinks), uplinks, strict=True))
    for network in layout.networks:
        network_counters = asdict(Emulator(manifest.control_path_for(network.name)).stats())
        del network_counters["uplinks"]  # Only the primary network has them.
        counters.setdefault("networks", {})[network.name] = network_counters
    print(json.dumps(counters, indent=1))


@app.command()
def down(lab: Annotated[str, typer.Argument(help="Name of the lab. Defaults to all labs.")] = "") -> None:
    """Stop and remove labs, including any left behind by a killed command."""
    manifests = [_find_lab(lab)] if lab else list_labs()
    for manifest in manifests:
        take_down(manifest)
        print(f"Lab {manifest.name} is down.")


@app.command()
def floor(
    layout: LayoutArgument,
    size: Annotated[str, typer.Option(help="Size of the tensor, such as 8MB or 64MiB.")] = "8MB",
) -> None:
    """Print lower bounds on the time of an all_reduce in a layout, per link and overall."""
    nbytes = parse_bytes(size, "--size")
    loaded_layout = load_layout(layout)
    bounds = loaded_layout.link_bounds_s(nbytes)
    for link, seconds in zip((*loaded_layout.hosts, *loaded_layout.uplinks), bounds, strict=True):
        print(f"{link.name:16} up {link.up / 1e6:g} down {link.down / 1e6:g} Mbit/s: {seconds:.3f} s")
    total_s = loaded_layout.total_bandwidth_bound_s(nbytes)
    print(f"Lower bound for an all_reduce of {size}, from the slowest link: {max(bounds):.3f} s")
    print(f"Lower bound from the total bandwidth of all links: {total_s:.3f} s")


def _find_lab(name: str) -> LabManifest:
    manifests = {manifest.name: manifest for manifest in list_labs()}
    if name not in manifests:
        raise ConfigError(
            f"No lab named {name!r} is running. Running labs: {', '.join(manifests) or 'none'}."
        )
    return manifests[name]
