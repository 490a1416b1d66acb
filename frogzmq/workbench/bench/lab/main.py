"""``frogzmq lab bench``: all_reduce by Gloo and by frogzmq, in turns, over the links of a lab."""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import typer
from rich.filesize import decimal
from rich.table import Table

from frogzmq.commands import console
from frogzmq.config import as_bytes, environment
from frogzmq.errors import ConfigError
from frogzmq.files import check_folder, follow, write_whole
from frogzmq.workbench.bench.lab.mpi import launch, launcher
from frogzmq.workbench.lab.lab import Lab, end_on_signals
from frogzmq.workbench.lab.layout import Congestion, Layout, load_layout
from frogzmq.workbench.lab.run import run, show

if TYPE_CHECKING:
    import torch

# ----------------------------------------------------------------------------------------------------
# Other systems that ``frogzmq lab bench --also`` puts beside Gloo and frogzmq, where packages bring them.
# - ``pccl``: PCCL (Keiblinger et al. 2025, arXiv 2505.14065).
# - ``mpi``: Open MPI. Its own launcher starts its ranks: see ``workbench.bench.lab.mpi``.

AllReduce: TypeAlias = "Callable[[torch.Tensor], object]"
"""Sums a tensor over all ranks, in place."""

RIVALS = {
    "pccl": ("pccl", "pypccl (Python 3.12 and NVIDIA's driver)"),
    "mpi": ("mpi4py.MPI", "openmpi mpi4py"),
}
"""Name -> module that it needs, and what to install for it."""
PORT = 48148
POOL = 8
"""Connections from each machine to the next, as long and lossy paths need several."""
FORMED_S = 60.0


def check(names: Sequence[str]) -> None:
    """``ConfigError`` where one of these is not known or cannot be loaded."""
    for name in names:
        if name not in RIVALS:
            raise ConfigError(f"--also: {name!r} is not known; allowed: {', '.join(RIVALS)}")
        module, packages = RIVALS[name]
        try:
            if name == "mpi":
                import_module("mpi4py").rc.initialize = False  # this process is no rank
            import_module(module)
        except (ImportError, OSError, RuntimeError) as error:
            raise ConfigError(f"--also {name}: {error}; it needs: pip install {packages}") from None
        if name == "mpi":
            launcher()


def joined(name: str, rank: int, size: int, barrier: Callable[[], object]) -> AllReduce:
    """The all_reduce of a rival, on ranks that call this together."""
    return Pccl(rank, size, barrier) if name == "pccl" else _mpi()


def _mpi() -> AllReduce:
    mpi: Any = import_module("mpi4py.MPI")
    return lambda tensor: mpi.COMM_WORLD.Allreduce(mpi.IN_PLACE, tensor.numpy())


class Pccl:
    """PCCL between ranks; its master, which they all need, runs on rank 0."""

    def __init__(self, rank: int, size: int, barrier: Callable[[], object]) -> None:
        os.environ.setdefault("PCCL_LOG_LEVEL", "FATAL")  # it takes every end of a connection for an error
        self._pccl: Any = import_module("pccl")
        self._comm: Any = None
        self._master = self._pccl.MasterNode(f"0.0.0.0:{PORT}") if rank == 0 else None
        try:
            if self._master is not None:
                self._master.run()
            barrier()
            self._join(size)
        except BaseException:
            self.close()
            raise

    def _join(self, size: int) -> None:
        self._comm = self._pccl.Communicator(f"{os.environ['MASTER_ADDR']}:{PORT}", 0, POOL)
        self._comm.connect()
        until = time.monotonic() + FORMED_S
        while self._comm.get_attribute(self._pccl.Attribute.GLOBAL_WORLD_SIZE) < size:
            if time.monotonic() > until:
                raise TimeoutError(f"pccl: not all of {size} ranks have come after {FORMED_S:g} s")
            if self._comm.are_peers_pending():
                self._comm.update_topology()
            time.sleep(0.05)

    def __call__(self, tensor: torch.Tensor) -> None:
        """Sum in as many parts as there are connections: each takes one."""
        pccl = self._pccl
        kind = self._pccl.DataType.FLOAT
        parts = tensor.chunk(POOL)
        ops = [
            pccl.ReduceOpDescriptor.from_torch(
                part,
                part,
                pccl.ReduceDescriptor(
                    part.numel(),
                    pccl.ReduceOp.SUM,
                    tag,
                    pccl.ReduceOperandDescriptor(kind),
                    pccl.QuantizationOptions(kind, pccl.QuantizationAlgorithm.NONE),
                ),
            )
            for tag, part in enumerate(parts)
        ]
        self._comm.all_reduce_multiple_with_retry(ops, max_in_flight=POOL)

    def close(self) -> None:
        """Leave. On rank 0 the others should have left, and without it this process would never end."""
        self._comm = None
        if self._master is not None:
            self._master.interrupt()
            self._master = None


# ----------------------------------------------------------------------------------------------------
# ``frogzmq lab bench``: all_reduce by Gloo and by frogzmq, in turns, over the links of a lab.
# Times are those of the slowest rank; beside the ratio to Gloo stands the one to the floor, which only
# packed bytes can beat (``frogzmq.workbench.lab.layout``). Bytes are counted by the links themselves, headers
# and repeats included.

MARK = "frogzmq-lab-bench "
"""What a line of results begins with."""
BACKENDS = ("gloo", "frogzmq")
RIVAL_S = 120.0
PATIENCE = 10.0
"""Another system has so long, and so many times as long as these two took together."""


def bench(
    layouts: Annotated[list[str], typer.Argument(metavar="LAYOUT", help="Names or files of layouts.")],
    sizes: Annotated[str, typer.Option(help="Tensor sizes, such as 8MB,64MB.")] = "8MB",
    cc: Annotated[str, typer.Option(help="Congestion controls.")] = "bbr,cubic",
    ranks_per_host: Annotated[int, typer.Option(min=1, max=16, help="Ranks on each machine.")] = 1,
    rounds: Annotated[int, typer.Option(min=1, help="Turns of each backend.")] = 3,
    ops: Annotated[int, typer.Option(min=1, help="All_reduces timed in each turn.")] = 2,
    declare: Annotated[
        bool,
        typer.Option("--declare", help="Tell peers the rates of their lines, as their config can."),
    ] = False,
    also: Annotated[
        str, typer.Option(metavar="SYSTEMS", help="Other systems to measure: pccl, mpi, or both.")
    ] = "",
    json_path: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Write the figures there.")
    ] = None,
) -> None:
    """Measure all_reduce over emulated links, Gloo and frogzmq in turns."""
    if json_path is not None:
        json_path = follow(json_path, environment(), "--json")
        check_folder(json_path, "--json")
    wanted = [_size(text) for text in sizes.split(",")]
    controls = [_control(name) for name in cc.split(",")]
    rivals = list(dict.fromkeys(name for name in also.split(",") if name))
    check(rivals)
    rows: list[dict[str, Any]] = []
    end_on_signals()
    for name in layouts:
        layout = load_layout(name)
        for control in controls:
            rows += _measure(name, layout, control, wanted, ranks_per_host, rounds, ops, declare, rivals)
    console().print(table(rows))
    if json_path is not None:
        write_whole(json_path, json.dumps(rows, indent=1), "figures")


def _size(text: str) -> int:
    try:
        nbytes = as_bytes(text)
    except ValueError as error:
        raise ConfigError(f"--sizes: {text!r} is not allowed; it must be {error}") from None
    assert isinstance(nbytes, int)
    if nbytes < 4 or nbytes % 4:
        raise ConfigError(f"--sizes: {text!r} is not a whole number of float32 elements")
    return nbytes


def _control(name: str) -> Congestion:
    if name not in ("bbr", "cubic"):
        raise ConfigError(f"--cc: {name!r} is not known; allowed: bbr, cubic")
    return name  # type: ignore[return-value]


def _measure(
    name: str,
    layout: Layout,
    control: Congestion,
    sizes: list[int],
    per_host: int,
    rounds: int,
    ops: int,
    declare: bool,
    rivals: list[str],
) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []

    def heard(place: str, line: str) -> None:
        if not line.startswith(MARK):
            show(place, line)
            return
        row = json.loads(line.removeprefix(MARK))
        row |= {"layout": name, "cc": control, "ranks_per_host": per_host, "declared": declare}
        row["floor_s"] = max(layout.floor_s(row["nbytes"]), layout.together_s(row["nbytes"]))
        rows.append(row)
        print(
            f"{name} {control} {row['backend']} {row['nbytes']} bytes: {row['median_s']:.3f} s "
            f"({row['median_s'] / row['floor_s']:.2f} of the floor)",
            file=sys.stderr,
            flush=True,
        )

    with Lab(layout, f"bench-{name.rsplit('/', 1)[-1].removesuffix('.toml')}", congestion=control) as lab:
        words = [str(lab.note.control), ",".join(map(str, sizes)), str(rounds), str(ops)]

        def ranks(systems: str, limit_s: float = 0.0) -> int:
            python = [sys.executable, "-P", "-m"]
            worker = ["frogzmq.workbench.bench.lab.worker", systems, *words]
            if systems == "mpi":  # mpi4py ends all ranks when one fails
                command = [*python, "mpi4py", "-m", *worker]
                return launch(lab, command, per_host, partial(heard, systems), limit_s)
            return run(
                lab,
                [*python, *worker],
                per_host,
                timeout_s=limit_s,
                declare=declare,
                on_line=lambda rank, line: heard(f"rank {rank}", line),
            )

        began = time.monotonic()
        code = ranks(",".join(BACKENDS))
        if code:
            raise ConfigError(f"{name}, {control}: a rank ended with code {code} (its output is above)")
        limit_s = RIVAL_S + PATIENCE * (time.monotonic() - began)
        for rival in rivals:
            if code := ranks(rival, limit_s):
                print(f"{name} {control}: {rival} failed with code {code} (see above)", file=sys.stderr)
        print(f"{name} {control}: {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
    return rows


def table(rows: list[dict[str, Any]]) -> Table:
    """The rows side by side, frogzmq's with its ratio to Gloo's of the same layout, control and size."""
    out = Table(box=None)
    for title in ("layout", "cc", "size", "backend"):
        out.add_column(title)
    for title in ("s", "low-high", "Gloo by it", "of floor", "sent by the most"):
        out.add_column(title, justify="right")
    for row in rows:
        same = ("layout", "cc", "nbytes", "ranks_per_host")
        gloo = [r["median_s"] for r in rows if r["backend"] == "gloo" and all(r[k] == row[k] for k in same)]
        ratio = f"{gloo[0] / row['median_s']:.2f}" if gloo and row["backend"] != "gloo" else ""
        out.add_row(
            row["layout"],
            row["cc"],
            decimal(row["nbytes"]),
            row["backend"],
            f"{row['median_s']:.3f}",
            f"{min(row['times_s']):.3f}-{max(row['times_s']):.3f}",
            ratio,
            f"{row['median_s'] / row['floor_s']:.2f}",
            f"{max(row['sent']) / row['nbytes']:.2f} x",
        )
    return out


def summary(label: str, nbytes: int, times: list[float], sent: list[float]) -> dict[str, Any]:
    """One row: seconds of the slowest rank of each op; bytes that each host sent per op."""
    return {
        "backend": label,
        "nbytes": nbytes,
        "times_s": times,
        "median_s": statistics.median(times),
        "sent": sent,
    }
