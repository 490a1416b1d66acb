"""Starts the LAN benchmark in a sandbox, and shows its results."""

from __future__ import annotations

import shutil
import subprocess
import sys
from typing import Any

from rich.console import Console
from rich.table import Table

from frogzmq import __version__
from frogzmq.config import environment
from frogzmq.daemon.workers import FEW_CORES
from frogzmq.errors import ConfigError, FrogError
from frogzmq.platform import IS_LINUX
from frogzmq.platform.processes import usable_cpu_count
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.lan.spec import MIN_BULK_BYTES, LanSpec, RoundResult, summarize
from frogzmq.workbench.bench.report import new_table
from frogzmq.workbench.bench.spec import RESULT_PREFIX, format_size
from frogzmq.workbench.lab.sandbox import sandboxed

PACKAGES = {"unshare": "util-linux", "taskset": "util-linux", "ip": "iproute2", "tc": "iproute2"}
TRAINING_LABELS = {"gloo": "DDP, gloo", "frogzmq": "DDP, frogzmq", "team": "Team"}
NOTE = (
    "ms: The median time on the slower machine. speedup: Gloo's time divided by this row's. Above 1, this "
    "row is faster. sent: Bytes that one machine sends per iteration. "
)
ALL_REDUCE_NOTE = (
    "CPU s/GB: Busy time of both machines' cores per 1e9 bytes of tensor, including other programs. The "
    "kernel counts it in steps of 10 ms, so it is rough for short runs. The last two columns are blank below "
    "1 MiB."
)
THREADS_NOTE = (
    "s/GB: CPU seconds per 1e9 bytes of tensor on one machine, for its busiest thread and for all threads of "
    "its rank and peer. calculated bound: The throughput at which the busiest thread would need a whole "
    "core. It is not measured. More cores or a faster link cannot exceed it, and other limits may be lower."
)
TRAINING_NOTE = "memory: A rank's peak resident memory, including shared memory but not the peer."


def _check_machine() -> None:
    if not IS_LINUX:
        raise ConfigError("--lan needs network namespaces. Run it on Linux or in WSL 2.")
    if usable_cpu_count() < 2:
        raise ConfigError("--lan needs two CPU cores, one for each machine, but only one is available.")
    for command, package in PACKAGES.items():
        if shutil.which(command, path=environment().get("PATH", "") + ":/usr/sbin:/sbin") is None:
            raise ConfigError(f"--lan needs the `{command}` command. Install the package {package}.")


def _choose_cores(spec: LanSpec) -> LanSpec:
    usable = usable_cpu_count()
    if spec.cores > usable // 2:
        raise ConfigError(
            f"--cores {spec.cores} needs {2 * spec.cores} CPUs for the two machines, but only {usable} are "
            f"available. Use --cores {usable // 2}, and add --workers 4 to turn on the peers' thread pools."
        )
    cores = spec.cores or cpus.default_cores_per_machine(cpus.physical_cores(), usable)
    return spec.model_copy(update={"cores": cores})


def _measure(console: Console, spec: LanSpec) -> list[RoundResult]:
    """Run all jobs, and print each result as it arrives. The sandboxed process enforces the timeouts."""
    command = sandboxed(
        [sys.executable, "-m", "frogzmq.workbench.bench.lan.machines", spec.model_dump_json()]
    )
    total = spec.rounds * len(spec.systems) * len(spec.sizes)
    results = []
    errors = ""
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as sandbox:
        try:
            for line in sandbox.stdout or ():
                if not line.startswith(RESULT_PREFIX):
                    errors += line
                    continue
                results.append(RoundResult.model_validate_json(line[1:]))
                slower = max(results[-1].machines, key=lambda machine: machine.seconds)
                text = f"{slower.system}, {format_size(slower.nbytes)}: {slower.seconds * 1e3:.2f} ms"
                console.print(f"{len(results)}/{total} {text}", highlight=False)
        finally:
            sandbox.kill()
    if errors.startswith(("unshare:", "mount:")):
        raise ConfigError(
            f"Cannot create network namespaces ({errors.strip()}). Run the command as root. A container "
            "also needs --privileged."
        )
    if len(results) < total:
        raise FrogError(errors.strip() or "Its processes were killed.")
    return results


def _results_table(spec: LanSpec, rows: list[dict[str, Any]]) -> Table:
    subject = "Training step" if spec.training else "all_reduce"
    table = new_table(f"{subject}, 2 machines at {spec.rate_bps / 1e9:g} Gbit/s")
    table.add_column("size", no_wrap=True)
    table.add_column("system", no_wrap=True)
    for name in ("ms", "speedup", "sent", "memory" if spec.training else "CPU s/GB"):
        table.add_column(name, justify="right", no_wrap=True)
    for row in rows:
        is_bulk = row["bytes"] >= MIN_BULK_BYTES
        cpu = f"{row['cpu_s'] / row['bytes'] * 1e9:.1f}" if is_bulk else ""
        table.add_row(
            format_size(row["bytes"]) if row["system"] == "gloo" else "",
            TRAINING_LABELS[row["system"]] if spec.training else row["system"],
            f"{row['seconds'] * 1e3:.2f}",
            f"{row['speedup']:.2f}",
            format_size(row["sent_bytes"]) if is_bulk else "",
            f"{row['peak_memory_bytes'] / 2**20:.0f} MiB" if spec.training else cpu,
        )
    return table


def _threads_table(rows: list[dict[str, Any]]) -> Table:
    table = new_table("CPU time by thread")
    for name in ("size", "system", "busiest thread"):
        table.add_column(name, no_wrap=True)
    for name in ("its\ns/GB", "all threads\ns/GB", "calculated\nbound"):
        table.add_column(name, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(
            format_size(row["bytes"]) if row["system"] == "gloo" else "",
            row["system"],
            row["busiest_thread"],
            f"{row['busiest_thread_s'] / row['bytes'] * 1e9:.2f}",
            f"{row['all_threads_s'] / row['bytes'] * 1e9:.2f}",
            f"{row['bound_bps'] / 1e9:.1f} Gbit/s",
        )
    return table


def run(console: Console, spec: LanSpec) -> dict[str, Any]:
    """Run the benchmark, print its table, and return the results for ``--json``."""
    _check_machine()
    spec = _choose_cores(spec)
    cores = "one core" if spec.cores == 1 else f"{spec.cores} cores"
    console.print(f"Starting two machines with {cores} each. Other busy programs will distort the results.")
    if spec.workers or spec.cores > FEW_CORES:
        console.print("The peers' thread pools are on.")
    else:
        console.print(
            "The peers' thread pools are off, because they need three cores. --workers 4 turns them on."
        )
    rows = summarize(_measure(console, spec))
    console.print()
    console.print(_results_table(spec, rows))
    console.print(NOTE + (TRAINING_NOTE if spec.training else ALL_REDUCE_NOTE), style="dim", highlight=False)
    if bulk_rows := [row for row in rows if "bound_bps" in row and row["bytes"] >= MIN_BULK_BYTES]:
        console.print()
        console.print(_threads_table(bulk_rows))
        console.print(THREADS_NOTE, style="dim", highlight=False)
    return {"version": __version__, "lan": spec.model_dump(), "results": rows}
