"""``make demo``: train with frogzmq and with Gloo on two simulated machines, and compare the results.

Two runtime directories give two peers, as on two machines, with two ranks each. The ranks run
``examples/train_ddp.py`` on the UCI digits. Meanwhile, both peers are polled for the order in which the
contributions to each operation arrived. The training is then repeated with Gloo.

The exit code is 1 if the ranks end with different parameters or the held-out losses differ by more than 1e-4.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from frogzmq.workbench.bench.launch import RankFailed, Ranks
from frogzmq.workbench.bench.probes import PeerStatus
from frogzmq.workbench.bench.spec import RankLayout

LAYOUT = RankLayout(ranks=4, peers=2)
TOLERANCE = 1e-4
DEADLINE_S = 300.0
ORDERS_SHOWN = 3
EXAMPLE = Path(__file__).resolve().parent.parent / "examples" / "train_ddp.py"


@dataclass
class ArrivalOrders:
    """The order in which contributions arrived on each machine, for the operations that polling caught."""

    ops: dict[tuple[int, str, int], tuple[tuple[int, ...], ...]] = field(default_factory=dict)
    """(machine, group id, operation number) -> the ranks of each contribution, in order of arrival."""
    mode: str = ""

    def record(self, machine: int, snapshot: dict[str, Any]) -> None:
        """Record the operations in one snapshot of a machine's peer."""
        for group in snapshot.get("groups", []):
            self.mode = f"{group.get('mode', '?')}, order {group.get('order', '?')}"
            for op in [*group.get("recent", []), *group.get("ops", [])]:
                ranks = tuple(tuple(row["ranks"]) for row in op.get("observed", []))
                # Record only reductions, because every rank contributes to them.
                if "reduce" in str(op.get("what", "")) and sum(map(len, ranks)) == LAYOUT.ranks:
                    self.ops[machine, str(group.get("gid")), int(op["seq"])] = ranks

    def orders(self, machine: int) -> list[tuple[str, int]]:
        """Return each distinct arrival order on a machine with its count, the most frequent first."""
        counted = Counter(
            _order_text(order) for (source, _, _), order in self.ops.items() if source == machine
        )
        return counted.most_common()


def _order_text(order: tuple[tuple[int, ...], ...]) -> str:
    return " > ".join("+".join(map(str, ranks)) for ranks in order)


@dataclass
class Run:
    """The result of training with one backend."""

    backend: str
    mode: str
    wall_s: float
    outcomes: list[dict[str, Any]]
    """The JSON result that each rank wrote, indexed by rank."""
    observed: ArrivalOrders | None = None

    @property
    def hashes(self) -> list[str]:
        """The hash of each rank's final parameters."""
        return [str(outcome["parameter_hash"]) for outcome in self.outcomes]

    @property
    def losses(self) -> list[float]:
        """The held-out loss that each rank computed."""
        return [float(outcome["held_out_loss"]) for outcome in self.outcomes]


def train(console: Console, backend: str, epochs: int, directory: Path) -> Run:
    """Run the example with ``backend`` on all ranks. Raises ``RankFailed`` if a rank fails."""
    out = directory / f"{backend}-{{rank}}.json"
    command = [
        sys.executable,
        str(EXAMPLE),
        "--backend",
        backend,
        "--epochs",
        str(epochs),
        "--json",
        str(out),
    ]
    observed = ArrivalOrders() if backend == "frogzmq" else None
    started_at = time.monotonic()
    status = console.status(f"{backend}: starting {LAYOUT.describe()}")

    def on_line(rank: int, line: str) -> None:
        if line.startswith("epoch "):
            status.update(f"{backend}: {line}")
            if not console.is_terminal or line.split()[1].startswith(("1/", f"{epochs}/")):
                console.print(f"  {backend:8} {line}", highlight=False, markup=False)
        elif rank != 0 or "arn" in line:
            console.print(f"  {backend:8} rank {rank}: {line}", style="dim", highlight=False, markup=False)

    with status, Ranks(LAYOUT, command, on_line=on_line) as ranks:

        def poll_peers() -> None:
            views: list[tuple[int, PeerStatus]] = ranks.peers()
            for machine, view in views:
                if observed is not None:
                    observed.record(machine, view.snapshot)

        ranks.wait(DEADLINE_S, poll=poll_peers if observed is not None else None, poll_interval_s=0.05)
    wall_s = time.monotonic() - started_at
    files = [Path(str(out).replace("{rank}", str(rank))) for rank in range(LAYOUT.ranks)]
    mode = observed.mode if observed is not None else "ring"
    return Run(backend, mode, wall_s, [json.loads(path.read_text()) for path in files], observed)


def comparison_table(runs: list[Run]) -> Table:
    """Build a table that compares the runs side by side."""
    table = Table(title="UCI digits, 4 ranks on 2 machines", title_justify="left", show_lines=False)
    table.add_column("", style="bold")
    for run in runs:
        table.add_column(run.backend)
    table.add_row("mode", *(run.mode for run in runs))
    table.add_row(
        "training time", *(f"{max(outcome['elapsed_s'] for outcome in run.outcomes):.2f} s" for run in runs)
    )
    table.add_row("including startup", *(f"{run.wall_s:.1f} s" for run in runs))
    table.add_row("held-out loss", *(f"{run.losses[0]:.8f}" for run in runs))
    table.add_row("accuracy", *(f"{run.outcomes[0]['accuracy']:.4f}" for run in runs), end_section=True)
    for rank in range(LAYOUT.ranks):
        table.add_row(f"parameter hash, rank {rank}", *(run.hashes[rank][:16] for run in runs))
    table.rows[-1].end_section = True
    for machine in range(LAYOUT.peers):
        ranks = "+".join(map(str, LAYOUT.ranks_of(machine)))
        label = f"machine {machine} (ranks {ranks})\norder of arrival"
        table.add_row(label, *(_orders_text(run, machine) for run in runs))
    return table


def _orders_text(run: Run, machine: int) -> str:
    if run.observed is None:
        return "fixed by the ring"
    orders = run.observed.orders(machine)
    total = sum(count for _, count in orders)
    lines = [f"{text:14} {count} of {total} ops" for text, count in orders[:ORDERS_SHOWN]]
    if len(orders) > ORDERS_SHOWN:
        rest = sum(count for _, count in orders[ORDERS_SHOWN:])
        lines.append(f"{'other orders':14} {rest} of {total} ops")
    return "\n".join(lines) or "no operation was sampled"


def find_mismatches(runs: list[Run]) -> list[str]:
    """Return a message for each mismatch between ranks or backends. The list is empty if all agree."""
    problems: list[str] = []
    for run in runs:
        if len(set(run.hashes)) != 1:
            details = ", ".join(f"rank {rank} {digest[:16]}" for rank, digest in enumerate(run.hashes))
            problems.append(f"{run.backend}: ranks ended with different parameters: {details}")
        if len(set(run.losses)) != 1:
            problems.append(f"{run.backend}: ranks got different held-out losses: {run.losses}")
    losses = {run.backend: run.losses[0] for run in runs}
    spread = max(losses.values()) - min(losses.values())
    if not spread <= TOLERANCE:  # also true for NaN
        details = ", ".join(f"{name} {loss:.8f}" for name, loss in losses.items())
        problems.append(
            f"held-out losses differ by {spread:.2e}, more than the allowed {TOLERANCE:g}: {details}"
        )
    return problems


def main() -> int:
    """Train with each backend, print the comparison, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--epochs", type=int, default=15, help="Number of epochs per run (default: 15).")
    parser.add_argument(
        "--backends",
        default="frogzmq,gloo",
        help="Comma-separated backends to run, in order (default: frogzmq,gloo).",
    )
    args = parser.parse_args()
    # even if the parent process started us with SIGINT ignored
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, signal.default_int_handler)
    console = Console(soft_wrap=False)
    runs: list[Run] = []
    try:
        with tempfile.TemporaryDirectory(prefix="frogzmq-demo-") as directory:
            for backend in args.backends.split(","):
                console.print(f"[bold]{backend}[/]: {args.epochs} epochs on {LAYOUT.describe()}")
                runs.append(train(console, backend, args.epochs, Path(directory)))
    except RankFailed as error:
        console.print(f"The demo failed: {error}", style="red", markup=False, highlight=False)
        return 1
    except KeyboardInterrupt:
        console.print("Interrupted. All demo processes have been stopped.")
        return 130
    console.print(comparison_table(runs))
    problems = find_mismatches(runs)
    for text in problems:
        console.print(f"FAILED: {text}", style="red", markup=False, highlight=False)
    if not problems:
        text = f"All ranks have the same parameters, and the held-out losses agree within {TOLERANCE:g}."
        console.print(text, style="green", highlight=False)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
