"""``frogzmq bench``, ``make bench``, ``python -m frogzmq.workbench.bench``: the command."""

from __future__ import annotations

import json
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.status import Status

from frogzmq.commands import HELP
from frogzmq.commands import console as new_console
from frogzmq.config import environment
from frogzmq.errors import FrogError
from frogzmq.files import check_folder, follow, write_whole
from frogzmq.workbench.bench import report
from frogzmq.workbench.bench.launch import LayoutOutcome, run_layout
from frogzmq.workbench.bench.spec import (
    COLLECTIVES,
    COLLECTIVES_SIZE,
    DDP,
    DDP_SIZE,
    SIZES,
    RankLayout,
    Spec,
    format_size,
    parse_size,
)

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)

_STARTING_S = 60.0
"""Allowed for processes to start and to end."""


def _numbers(text: str, option: str) -> list[int]:
    try:
        return [int(item) for item in text.split(",")]
    except ValueError:
        raise typer.BadParameter(
            f"{text!r}: write numbers separated by commas, such as 2,4", param_hint=option
        ) from None


def make_spec(
    sizes: str, seconds: float, backends: str, collectives: bool = False, ddp: bool = False
) -> Spec:
    """Read the options that all layouts share; ``typer.BadParameter`` says which one is wrong and why."""
    usual = (DDP_SIZE,) if ddp else (COLLECTIVES_SIZE,) if collectives else SIZES
    try:
        wanted = tuple(parse_size(item) for item in sizes.split(",")) if sizes else usual
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--sizes") from None
    names = tuple(name.strip() for name in backends.split(","))
    if len(names) < 2 or not all(names):
        raise typer.BadParameter(
            f"{backends!r}: name two backends, such as gloo,frogzmq", param_hint="--backends"
        )
    if not 0 < seconds <= 3600:
        raise typer.BadParameter(f"{seconds}: must be above 0 and at most 3600", param_hint="--seconds")
    which = (DDP,) if ddp else COLLECTIVES if collectives else ("all_reduce",)
    return Spec(0, 0, names, wanted, seconds, block_s=min(0.4, seconds / 8), collectives=which)


def make_layouts(ranks: str, peers: str) -> list[RankLayout]:
    """Every number of ranks on every number of peers that it can be spread over."""
    try:
        pairs = [(r, p) for p in _numbers(peers, "--peers") for r in _numbers(ranks, "--ranks")]
        layouts = [RankLayout(r, p) for r, p in pairs if r >= p or min(r, p) < 1]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--ranks/--peers") from None
    if not layouts:
        raise typer.BadParameter(
            f"{ranks} rank(s) cannot be spread over {peers} peer(s)", param_hint="--ranks/--peers"
        )
    return layouts


def check_parts(spec: Spec, layouts: list[RankLayout]) -> None:
    """Where ranks give or get parts, a size must divide into them; ``typer.BadParameter`` if not."""
    if spec.collectives != COLLECTIVES:
        return
    for nbytes in spec.sizes:
        for layout in layouts:
            if nbytes % (4 * layout.ranks):
                raise typer.BadParameter(
                    f"{nbytes} bytes of float32 cannot be dealt out evenly to {layout.ranks} ranks: "
                    f"with --collectives write a multiple of {4 * layout.ranks}",
                    param_hint="--sizes",
                )


@app.command(context_settings=HELP)
def bench(
    sizes: Annotated[str, typer.Option(help="Tensor sizes; 4,4k,256k,4M,64M unless given.")] = "",
    ranks: Annotated[str, typer.Option(help="Numbers of ranks; 2,4 unless given.")] = "",
    peers: Annotated[
        str, typer.Option(help="Numbers of peers, each standing for a machine; 1,2 unless given.")
    ] = "",
    collectives: Annotated[
        bool,
        typer.Option(
            "--collectives",
            help="all_reduce, broadcast, reduce, all_gather, gather, scatter, reduce_scatter and "
            "all_to_all side by side; 64M, 4 ranks, 1 peer unless given.",
        ),
    ] = False,
    ddp: Annotated[
        bool,
        typer.Option(
            "--ddp",
            help="Steps of DistributedDataParallel with hardly any computing, by bytes of gradients; 40M, "
            "4 ranks, 1 peer unless given.",
        ),
    ] = False,
    seconds: Annotated[float, typer.Option(help="Time per size and layout, all backends together.")] = 8.0,
    quick: Annotated[bool, typer.Option("--quick", help="One second per size, for a first look.")] = False,
    backends: Annotated[str, typer.Option(help="Who takes turns; ratios are to the first.")] = "gloo,frogzmq",
    json_file: Annotated[Path | None, typer.Option("--json", help="Write every figure to this file.")] = None,
) -> None:
    """Measure all_reduce (or all collectives) of frogzmq and Gloo, alternating in one run on this machine."""
    if collectives and ddp:
        raise typer.BadParameter("not together with --collectives", param_hint="--ddp")
    spec = make_spec(sizes, 1.0 if quick else seconds, backends, collectives, ddp)
    alone = collectives or ddp
    layouts = make_layouts(ranks or ("4" if alone else "2,4"), peers or ("1" if alone else "1,2"))
    check_parts(spec, layouts)
    for number in (signal.SIGINT, signal.SIGTERM):  # also where the caller started us with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    if json_file is not None:
        json_file = follow(json_file, environment(), "--json")
        check_folder(json_file, "--json")
    console = new_console()
    began = time.monotonic()
    try:
        micro = _micro(quick)
        outcomes = _run_all(console, spec, layouts)
    except FrogError as error:
        console.print(f"bench failed: {error}", style="red", markup=False, highlight=False)
        raise typer.Exit(2) from None
    except KeyboardInterrupt:
        console.print("interrupted; all processes of the run have ended")
        raise typer.Exit(130) from None
    elapsed = time.monotonic() - began
    report.show(console, outcomes, micro, elapsed)
    if json_file is not None:
        text = json.dumps(report.as_json(spec, outcomes, micro, elapsed), indent=1)
        write_whole(json_file, f"{text}\n", "figures")
        console.print(f"wrote {json_file}")


def _micro(quick: bool) -> dict[str, float]:
    from frogzmq.workbench.bench.micro import micro

    return micro(0.05 if quick else 0.3)


def _run_all(console: Console, spec: Spec, layouts: list[RankLayout]) -> list[LayoutOutcome]:
    outcomes: list[LayoutOutcome] = []
    # Besides its turns every cell has warm-up, checks and set-up of the tensors.
    deadline = _STARTING_S + len(spec.cells()) * (2 * spec.seconds + 30)
    with console.status("") as status:
        for number, layout in enumerate(layouts, 1):
            title = f"layout {number}/{len(layouts)}, {layout.describe()}"
            status.update(f"{title}: starting")
            mine = replace(spec, ranks=layout.ranks, peers=layout.peers)
            outcomes.append(run_layout(layout, mine, deadline, _teller(console, status, title)))
    return outcomes


class _teller:
    """Shows how far a layout is: a live line in a terminal, a line per cell elsewhere."""

    def __init__(self, console: Console, status: Status, title: str) -> None:
        self.console = console
        self.status = status
        self.title = title
        self.said = ("", 0)

    def __call__(self, collective: str, nbytes: int, share: float, turns: int) -> None:
        text = f"{self.title}: {collective} of {format_size(nbytes)} {share:.0%}, {turns} turns each"
        self.status.update(text)
        if not self.console.is_terminal and share >= 1 and (collective, nbytes) != self.said:
            self.said = (collective, nbytes)
            self.console.print(text)
