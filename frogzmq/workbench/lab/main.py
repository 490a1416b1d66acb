"""``frogzmq lab``: machines that stand apart, on this one."""

from __future__ import annotations

import json
import shlex
import signal
from contextlib import ExitStack
from dataclasses import asdict
from typing import Annotated

import typer

from frogzmq.commands import new_app
from frogzmq.config import as_bytes
from frogzmq.errors import ConfigError
from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab, LabNote, end_on_signals, notes, take_down
from frogzmq.workbench.lab.layout import Congestion, Layout, known_layouts, load_layout

app = new_app("Machines that stand apart, on this one: namespaces joined by emulated links (Linux, root).")
LayoutName = Annotated[
    str, typer.Argument(metavar="LAYOUT", help="A name from 'frogzmq lab list', or a file.")
]
ControlOption = Annotated[
    str,
    typer.Option("--cc", metavar="NAME", help="TCP congestion control: bbr or cubic. Default: the layout's."),
]
SeedOption = Annotated[int, typer.Option(help="Another course of losses and jitter; one seed, one course.")]
Called = Annotated[str, typer.Option("--name", help="What to call the lab. Default: the layout's name.")]


def congestion_of(name: str, layout: Layout) -> Congestion:
    """What ``--cc`` says, else the layout's."""
    if name.lower() in ("", "bbr", "cubic"):
        return name.lower() or layout.congestion  # type: ignore[return-value]
    raise ConfigError(f"--cc: {name!r} is not known; allowed: bbr, cubic")


def _default_name(layout: str) -> str:
    return layout.lower().removesuffix(".toml").rsplit("/", 1)[-1]


@app.command("list")
def list_() -> None:
    """Show the layouts that can be called by name, and the labs that are up."""
    for name in sorted(known_layouts()):
        print(f"{name:20} {load_layout(name).about}")
    for note in notes():
        print(f"up: {note.name} ({len(note.namespaces)} hosts): end it with `frogzmq lab down {note.name}`")


@app.command()
def up(
    layout: LayoutName,
    cc: ControlOption = "",
    name: Called = "",
    seed: SeedOption = 1,
    detach: Annotated[
        bool, typer.Option("--detach", help="Leave it up; 'frogzmq lab down' ends it.")
    ] = False,
) -> None:
    """Bring a lab up, say how to enter its hosts, and keep it until Ctrl-C."""
    read = load_layout(layout)
    end_on_signals()
    with ExitStack() as stack:
        lab = stack.enter_context(
            Lab(read, name or _default_name(layout), congestion=congestion_of(cc, read), seed=seed)
        )
        for number, host in enumerate(read.hosts):
            others = [lab.address(number, name) for name in lab.note.networks if read.on(name)[number]]
            addresses = " ".join([lab.address(number), *others])
            print(f"{host.name:16} {addresses:12} {shlex.join(lab.command(number, ['bash']))}")
        if detach:
            stack.pop_all()
            print(f"up; `frogzmq lab down {lab.note.name}` takes it down")
            return
        print("up; Ctrl-C takes it down", flush=True)
        signal.pause()


@app.command(context_settings={"ignore_unknown_options": True})
def run(
    layout: LayoutName,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", help="What each rank runs; put it behind --.")
    ] = None,
    cc: ControlOption = "",
    ranks_per_host: Annotated[int, typer.Option(min=1, max=64, help="Ranks on each machine.")] = 1,
    name: Called = "",
    seed: SeedOption = 1,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", help="End it after that long; 0: never.")
    ] = 0.0,
) -> None:
    """Run a command once for every rank of a lab, as in: frogzmq lab run homes -- python train.py"""
    if not command:
        raise ConfigError(
            "no command to run; put it behind --, as in: frogzmq lab run homes -- python train.py"
        )
    from frogzmq.workbench.lab.run import run as run_ranks

    read = load_layout(layout)
    end_on_signals()
    with Lab(read, name or _default_name(layout), congestion=congestion_of(cc, read), seed=seed) as lab:
        code = run_ranks(lab, command, ranks_per_host, timeout_s=timeout)
    raise typer.Exit(code if 0 <= code < 128 else 1)


@app.command("set")
def set_(
    lab: Annotated[str, typer.Argument(help="A lab that is up.")],
    what: Annotated[
        str,
        typer.Argument(
            help="A host or network; hosts or sites as a:b (both ways) or 'a>b'; or a whole layout."
        ),
    ],
    changes: Annotated[
        list[str] | None,
        typer.Argument(metavar="KEY=VALUE", help="As in a layout: up=4Mbit, delay=80ms, loss=1%"),
    ] = None,
) -> None:
    """Change links of a running lab, as in: frogzmq lab set homes home-1 up=2Mbit"""
    note = _note(lab)
    if not changes:
        note.become(load_layout(what))
        return
    pairs = dict(change.split("=", 1) for change in changes if "=" in change)
    if len(pairs) != len(changes):
        raise ConfigError(f"{' '.join(changes)!r}: each change is KEY=VALUE, and no key comes twice")
    note.become(note.now.changed(what, pairs))


@app.command()
def stats(lab: Annotated[str, typer.Argument(help="A lab that is up.")]) -> None:
    """Print the counters of a running lab's links as JSON."""
    note = _note(lab)
    told = asdict(Emulator(note.control).stats())
    if note.networks:
        told["networks"] = {name: asdict(Emulator(note.control_of(name)).stats()) for name in note.networks}
    print(json.dumps(told, indent=1))


@app.command()
def down(lab: Annotated[str, typer.Argument(help="Which one; all of them unless given.")] = "") -> None:
    """Take labs down that are up or were left behind."""
    for note in [_note(lab)] if lab else notes():
        take_down(note)
        print(f"{note.name} is down")


@app.command()
def floor(
    layout: LayoutName,
    size: Annotated[str, typer.Option(help="Size of the tensor, such as 8MB or 64MiB.")] = "8MB",
) -> None:
    """Print the least time that an all_reduce can take, host by host."""
    try:
        nbytes = as_bytes(size)
    except ValueError as error:
        raise ConfigError(f"--size: {size!r} is not allowed; it must be {error}") from None
    assert isinstance(nbytes, int)
    read = load_layout(layout)
    for host, seconds in zip(read.hosts, read.floors(nbytes), strict=True):
        print(f"{host.name:16} up {host.up / 1e6:g} down {host.down / 1e6:g} Mbit/s: {seconds:.3f} s")
    print(f"no all_reduce of {size} is faster than {read.floor_s(nbytes):.3f} s")
    print(f"what all hosts have to send takes their lines together {read.together_s(nbytes):.3f} s")


def _note(name: str) -> LabNote:
    found = {note.name: note for note in notes()}
    if name not in found:
        raise ConfigError(f"no lab called {name!r} is up; up: {', '.join(found) or 'none'}")
    return found[name]
