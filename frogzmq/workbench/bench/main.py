"""The ``frogzmq bench`` command, also run by ``make bench``."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.status import Status

from frogzmq.base.files import check_parent_dir, expand_path, write_atomic
from frogzmq.fabric.config import as_rate, environment
from frogzmq.fleet.commands import CONTEXT_SETTINGS
from frogzmq.fleet.commands import console as new_console
from frogzmq.workbench.bench import report
from frogzmq.workbench.bench.lan.spec import ALL_REDUCE_SIZES, MODEL_SIZES, LanSpec
from frogzmq.workbench.bench.launch import LayoutResult, run_layout
from frogzmq.workbench.bench.spec import (
    COLLECTIVES,
    COLLECTIVES_SIZE,
    DDP,
    DDP_SIZE,
    DEFAULT_SIZES,
    RankLayout,
    Spec,
    format_size,
    parse_size,
)
from frogzmq.workbench.processes import interrupt_on_signals

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)

DEFAULT_SECONDS = 8.0
DEFAULT_BACKENDS = "gloo,frogzmq"
MIN_LAN_BPS = 10e6
MAX_LAN_BPS = 100e9
_STARTUP_ALLOWANCE_S = 60.0
"""The part of a run's timeout that allows for processes to start and exit."""


def _parse_counts(text: str, option: str) -> list[int]:
    with suppress(ValueError):
        counts = [int(item) for item in text.split(",")]
        if min(counts) >= 1:
            return counts
    raise typer.BadParameter(
        f"{text!r} is not a comma-separated list of numbers from 1 up, such as 2,4.", param_hint=option
    )


def parse_sizes(text: str) -> tuple[int, ...]:
    try:
        return tuple(map(parse_size, text.split(",")))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--sizes") from None


def make_spec(
    sizes: str, seconds: float, backends: str, collectives: bool = False, ddp: bool = False
) -> Spec:
    """Parse the options shared by all layouts. Raises ``typer.BadParameter`` if one is invalid."""
    selected: tuple[str, ...] = ("all_reduce",)
    default_sizes: tuple[int, ...] = DEFAULT_SIZES
    if ddp:
        selected, default_sizes = (DDP,), (DDP_SIZE,)
    elif collectives:
        selected, default_sizes = COLLECTIVES, (COLLECTIVES_SIZE,)
    parsed_sizes = parse_sizes(sizes) if sizes else default_sizes
    names = tuple(name.strip() for name in backends.split(","))
    if len(names) < 2 or not all(names):
        raise typer.BadParameter(
            f"{backends!r} must name at least two backends, such as gloo,frogzmq.", param_hint="--backends"
        )
    if not 0 < seconds <= 3600:
        raise typer.BadParameter(
            f"{seconds} is out of range. It must be greater than 0 and at most 3600.", param_hint="--seconds"
        )
    return Spec(
        backends=names,
        sizes=parsed_sizes,
        collectives=selected,
        warmup_blocks=(2, 2),
        passes=2,
        seconds=seconds,
    )


def make_layouts(ranks: str, peers: str) -> list[RankLayout]:
    """Return every combination of rank count and peer count, skipping those with fewer ranks than peers.

    Raises ``typer.BadParameter`` if a count is less than 1, or if all combinations are skipped.
    """
    rank_counts, peer_counts = _parse_counts(ranks, "--ranks"), _parse_counts(peers, "--peers")
    layouts = [RankLayout(r, p) for p in peer_counts for r in rank_counts if r >= p]
    if not layouts:
        raise typer.BadParameter(
            f"Cannot distribute {ranks} rank(s) over {peers} peer(s). Each peer needs at least one rank.",
            param_hint="--ranks/--peers",
        )
    return layouts


def check_divisible(spec: Spec, layouts: list[RankLayout]) -> None:
    """With --collectives, raise ``typer.BadParameter`` unless each size splits evenly across the ranks."""
    if spec.collectives != COLLECTIVES:
        return
    for nbytes in spec.sizes:
        for layout in layouts:
            if nbytes % (4 * layout.ranks):
                raise typer.BadParameter(
                    f"{nbytes} bytes of float32 cannot be split evenly across {layout.ranks} ranks. "
                    f"With --collectives, use a multiple of {4 * layout.ranks}.",
                    param_hint="--sizes",
                )


def make_lan_spec(rate: str, sizes: tuple[int, ...], training: bool, quick: bool) -> LanSpec:
    """Parse ``--lan``. Empty ``sizes`` select the defaults. Raises ``typer.BadParameter`` for a bad rate."""
    try:
        rate_bps = as_rate(rate)
    except ValueError:
        rate_bps = 0.0
    if not MIN_LAN_BPS <= rate_bps <= MAX_LAN_BPS:
        raise typer.BadParameter(
            f"{rate!r} is not a rate between 10Mbit and 100Gbit. For a gigabit LAN, use --lan 1Gbit.",
            param_hint="--lan",
        )
    sizes = tuple(dict.fromkeys(sizes)) or (MODEL_SIZES if training else ALL_REDUCE_SIZES)
    return LanSpec(rate_bps=rate_bps, sizes=sizes, training=training, quick=quick)


@app.command(context_settings=CONTEXT_SETTINGS)
def bench(  # noqa: PLR0913 (one parameter per option)
    sizes: Annotated[
        str, typer.Option(help="Comma-separated tensor sizes in bytes. Defaults to 4,4k,256k,4M,64M.")
    ] = "",
    ranks: Annotated[str, typer.Option(help="Comma-separated numbers of ranks. Defaults to 2,4.")] = "",
    peers: Annotated[
        str,
        typer.Option(help="Comma-separated numbers of peers. Each represents one machine. Defaults to 1,2."),
    ] = "",
    collectives: Annotated[
        bool,
        typer.Option(
            "--collectives",
            help="Measure all_reduce, broadcast, reduce, all_gather, gather, scatter, reduce_scatter and "
            "all_to_all. Changes the defaults to 64M, 4 ranks and 1 peer.",
        ),
    ] = False,
    ddp: Annotated[
        bool,
        typer.Option(
            "--ddp",
            help="Measure DistributedDataParallel steps with almost no computation. --sizes then sets the "
            "total gradient size. Changes the defaults to 40M, 4 ranks and 1 peer.",
        ),
    ] = False,
    seconds: Annotated[
        float, typer.Option(help="Measurement time per size and layout, shared by all backends.")
    ] = DEFAULT_SECONDS,
    quick: Annotated[
        bool, typer.Option("--quick", help="Measure for one second per size, for a rough estimate.")
    ] = False,
    backends: Annotated[
        str, typer.Option(help="Comma-separated backends to compare. Speedups are relative to the first.")
    ] = DEFAULT_BACKENDS,
    json_file: Annotated[
        Path | None, typer.Option("--json", help="Also write all results to this file as JSON.")
    ] = None,
    *,
    lan: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="Emulate two machines with their own cores, on a link of this rate, such as 1Gbit. "
            "Needs Linux with iproute2, two cores, and root or user namespaces. Sizes default to 4,8M,64M. "
            "With --ddp, it times full training steps of DDP and of a Team, by default with 12.5 and 128 MiB "
            "of gradients. Runs three passes, or one short pass with --quick.",
        ),
    ] = None,
    cores: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="With --lan, the cores of each machine. Defaults to half of the physical cores, up to 8.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=256,
            metavar="N",
            help="With --lan, the size of each peer's thread pool. This turns the pool on even with one or "
            "two cores, to show which thread would be the limit with more.",
        ),
    ] = None,
) -> None:
    """Benchmark frogzmq against Gloo on this machine.

    Measures all_reduce by default. The backends alternate within one run, so that changes in machine load
    affect them equally.
    """
    if collectives and ddp:
        raise typer.BadParameter("It cannot be combined with --collectives.", param_hint="--ddp")
    spec = make_spec(sizes, 1.0 if quick else seconds, backends, collectives, ddp)
    if lan is None and (cores or workers):
        raise typer.BadParameter("--cores and --workers can be used only with --lan, such as --lan 10Gbit.")
    if lan is None:
        single_layout = collectives or ddp
        layouts = make_layouts(
            ranks or ("4" if single_layout else "2,4"), peers or ("1" if single_layout else "1,2")
        )
        check_divisible(spec, layouts)
        measure = partial(_measure_layouts, spec, layouts)
    elif ranks or peers or collectives or seconds != DEFAULT_SECONDS or backends != DEFAULT_BACKENDS:
        raise typer.BadParameter(
            "--ranks, --peers, --collectives, --seconds and --backends cannot be used with --lan."
        )
    else:
        from frogzmq.workbench.bench.lan.main import run as measure_lan

        lan_spec = make_lan_spec(lan, spec.sizes if sizes else (), ddp, quick)
        machines = {"cores": cores or 0, "workers": workers or 0}
        measure = partial(measure_lan, lan_spec.model_copy(update=machines))
    interrupt_on_signals()
    if json_file is not None:
        json_file = expand_path(json_file, environment(), "--json")
        check_parent_dir(json_file, "--json")
    console = new_console()
    results = measure(console)
    if json_file is not None:
        text = json.dumps(results, indent=1)
        write_atomic(json_file, f"{text}\n", "benchmark results")
        console.print(f"Wrote the results to {json_file}.")


def _measure_layouts(spec: Spec, layouts: list[RankLayout], console: Console) -> dict[str, Any]:
    start = time.monotonic()
    results: list[LayoutResult] = []
    # In addition to its measurement time, each cell needs time for tensor setup, warmup and checks.
    timeout_s = _STARTUP_ALLOWANCE_S + len(spec.cells()) * (2 * spec.seconds + 30)
    for number, layout in enumerate(layouts, 1):
        title = f"Layout {number}/{len(layouts)}, {layout.describe()}"
        with console.status(f"{title}: starting") as status:
            results.append(run_layout(layout, spec, timeout_s, partial(_show_progress, status, title, spec)))
    elapsed = time.monotonic() - start
    report.show(console, results, elapsed)
    return report.as_json(spec, results, elapsed)


def _show_progress(
    status: Status, title: str, spec: Spec, cell: tuple[str, int], fraction: float, passes: int
) -> None:
    """Update the live status line of a terminal, or else print one line per cell."""
    collective, nbytes = cell
    text = f"{title}: {collective} of {format_size(nbytes)}, {fraction:.0%} done after pass {passes}"
    status.update(text)
    if not status.console.is_terminal and fraction >= 1 and passes >= spec.passes:
        status.console.print(text)
