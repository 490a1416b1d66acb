"""Starts the LAN benchmark in a sandbox, and shows its results."""

from __future__ import annotations

import shutil
import subprocess
import sys
from statistics import median, median_high
from typing import Any

from rich.console import Console
from rich.table import Table

from frogzmq import __version__
from frogzmq.base.platform import IS_LINUX
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.base.text import plural
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.config import environment
from frogzmq.fabric.daemon.workers import FEW_CORES
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.lan.spec import MIN_BULK_BYTES, LanSpec
from frogzmq.workbench.bench.measure import SampleBlock, all_times, by_cell, parse_message
from frogzmq.workbench.bench.report import new_table
from frogzmq.workbench.bench.spec import format_size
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


def _measure(console: Console, spec: LanSpec) -> list[SampleBlock]:
    """Run all jobs, and print each result as it arrives. The sandboxed process enforces the timeouts."""
    command = sandboxed(
        [sys.executable, "-m", "frogzmq.workbench.bench.lan.machines", spec.model_dump_json()]
    )
    total = sum(len(job.sizes) for job in spec.jobs())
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
                kind, values = parse_message(line)
                if kind != "block":
                    errors += line
                    continue
                block = SampleBlock(**values)
                results.append(block)
                text = f"{block.label}, {format_size(block.nbytes)}: {block.times_s[0] * 1e3:.2f} ms"
                console.print(f"{len(results)}/{total} {text}")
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


def summarize(results: list[SampleBlock]) -> list[dict[str, Any]]:
    """Return the medians over the passes, with one row per size and system."""
    rows = []
    for (_, nbytes), cell in by_cell(results).items():
        for system, blocks in cell.items():
            times = all_times(blocks)
            ops = blocks[0].ops
            row = {
                "bytes": nbytes,
                "system": system,
                "seconds": median(times),
                "round_seconds": times,
                "speedup": median(all_times(cell["gloo"])) / median(times),
                "cpu_s": median(block.cpu_s for block in blocks) / ops,
                "sent_bytes": median(max(block.sent) for block in blocks) / ops,
                "peak_memory_bytes": median(block.peak_rss_bytes for block in blocks),
            }
            busiest_s, busiest_thread = median_high(
                max(((cpu_s, name) for name, cpu_s in block.threads), default=(0.0, "")) for block in blocks
            )
            if busiest_s:
                totals = [sum(cpu_s for _, cpu_s in block.threads) for block in blocks]
                row["busiest_thread"] = busiest_thread
                row["busiest_thread_s"] = busiest_s / ops
                row["all_threads_s"] = median(totals) / 2 / ops  # on one machine
                row["bound_bps"] = 8 * nbytes * ops / busiest_s  # at which that thread needs a whole core
            rows.append(row)
    return rows


def _results_table(spec: LanSpec, rows: list[dict[str, Any]]) -> Table:
    subject = "Training step" if spec.training else "all_reduce"
    figures = ["ms", "speedup", "sent", "memory" if spec.training else "CPU s/GB"]
    table = new_table(f"{subject}, 2 machines at {spec.rate_bps / 1e9:g} Gbit/s", ["size", "system"], figures)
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
    figures = ["its\ns/GB", "all threads\ns/GB", "calculated\nbound"]
    table = new_table("CPU time by thread", ["size", "system", "busiest thread"], figures)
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


def run(spec: LanSpec, console: Console) -> dict[str, Any]:
    """Run the benchmark, print its table, and return the results for ``--json``."""
    _check_machine()
    spec = _choose_cores(spec)
    cores = plural(spec.cores, "core")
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
    console.print(NOTE + (TRAINING_NOTE if spec.training else ALL_REDUCE_NOTE), style="dim")
    if bulk_rows := [row for row in rows if "bound_bps" in row and row["bytes"] >= MIN_BULK_BYTES]:
        console.print()
        console.print(_threads_table(bulk_rows))
        console.print(THREADS_NOTE, style="dim")
    return {"version": __version__, "lan": spec.model_dump(), "results": rows}
