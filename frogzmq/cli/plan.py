"""``frogzmq plan``: estimates the cost of each gradient exchange method from model size and bandwidth."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from frogzmq.cli.formatting import Columns, format_duration, table
from frogzmq.commands import console
from frogzmq.config import as_bytes, as_rate, as_seconds
from frogzmq.daemon.bandwidth.compression import is_slow_link
from frogzmq.errors import ConfigError, PeerUnreachable

HEADER_OVERHEAD = 1.05  # overhead factor for TCP, IP and frogzmq headers
# relative size of float32 data after the lossless compression on slow links (``wire.floats``)
COMPRESSION_RATIO = 0.84
# size after quantization relative to float32, by bit width: 256 values and a 4-byte scale replace 1024 bytes
QUANTIZATION_RATIO = {8: 260 / 1024, 4: 132 / 1024}
# a method is recommended only if machines compute for at least this fraction of the time
MIN_COMPUTE_FRACTION = 0.8
# DiLoCo's inner (local) steps between two synchronizations; streaming DiLoCo gets more if the link is slow
DILOCO_INNER_STEPS = 30
HEADROOM = 1.5  # the inner steps of streaming DiLoCo must take this many times as long as the exchange
_PARAMETERS = re.compile(r"(\d+(?:\.\d+)?) ?([kmbg])", re.IGNORECASE)


class MachineLink(NamedTuple):
    """A machine's upload and download bandwidth, in bits per second."""

    name: str
    up: float
    down: float


class ExchangeCost(NamedTuple):
    """The estimated cost of one method per training step. ``show_plan`` uses the field names as row keys."""

    name: str
    sent: float  # bytes sent, averaged over the machines
    line_s: float  # transfer time on the network
    step_s: float  # total duration of the step


def estimate_costs(nbytes: int, links: Sequence[MachineLink], compute_s: float) -> list[ExchangeCost]:
    """Estimate the cost of each method, ordered from the most to the least similar to DDP.

    Only streaming DiLoCo is assumed to overlap communication with computation.
    """
    machine_count = len(links)
    rates = [min(link.up, link.down) / 8 for link in links]
    bytes_per_machine = 2 * (machine_count - 1) / machine_count * nbytes * HEADER_OVERHEAD
    equal_shards_s = bytes_per_machine / min(rates)  # with equal shards, the slowest link determines the time
    compression_ratio = COMPRESSION_RATIO if is_slow_link(8 * min(rates)) else 1.0
    # With shards weighted by bandwidth, the slowest machine must still transfer the model once, and the total
    # traffic is limited by the total bandwidth.
    weighted_shards_s = compression_ratio * max(
        nbytes * HEADER_OVERHEAD / min(rates), machine_count * bytes_per_machine / sum(rates)
    )
    blocking = [
        ("DDP over Gloo", bytes_per_machine, equal_shards_s),
        ("DDP", bytes_per_machine * compression_ratio, weighted_shards_s),
        *(
            (f"QuantizedState(bits={bits})", bytes_per_machine * ratio, equal_shards_s * ratio)
            for bits, ratio in QUANTIZATION_RATIO.items()
        ),
        (
            f"DiLoCo(every={DILOCO_INNER_STEPS})",
            bytes_per_machine * compression_ratio / DILOCO_INNER_STEPS,
            weighted_shards_s / DILOCO_INNER_STEPS,
        ),
    ]
    # Streaming DiLoCo needs enough inner steps to hide a 4-bit exchange. Round up to a multiple of 10.
    every = max(
        DILOCO_INNER_STEPS, 10 * math.ceil(HEADROOM * equal_shards_s * QUANTIZATION_RATIO[4] / compute_s / 10)
    )
    ratio = QUANTIZATION_RATIO[4] / every
    streaming = ExchangeCost(
        f"DiLoCo(every={every}, fragments=4, bits=4)",
        bytes_per_machine * ratio,
        equal_shards_s * ratio,
        compute_s,
    )
    return [
        *(ExchangeCost(name, sent, line_s, compute_s + line_s) for name, sent, line_s in blocking),
        streaming,
    ]


def show_plan(model: str, machines: str, step: str, directory: Path) -> None:
    """Print the cost table and a recommendation. The string arguments are the raw command-line values."""
    nbytes = _parse_model_size(model)
    compute_s = _parse_step_time(step)
    links = _parse_links(machines) if machines else _measured_links(directory)
    if len(links) < 2:
        raise ConfigError(
            "At least two machines are needed. List the bandwidth of each, as in --machines 20Mbit,50Mbit."
        )
    rows = [
        cost._asdict() | {"busy": compute_s / cost.step_s}
        for cost in estimate_costs(nbytes, links, compute_s)
    ]
    # The first row is Gloo, which is shown only for comparison.
    best = next(row for row in rows[1:] if row["busy"] >= MIN_COMPUTE_FRACTION)
    columns: Columns = {
        "method": lambda row: row["name"],
        "MB sent": lambda row: f"{row['sent'] / 1e6:,.2f}",
        "transfer": lambda row: format_duration(row["line_s"]),
        "step": lambda row: format_duration(row["step_s"]),
        "computing": lambda row: f"{row['busy']:.0%}",
    }
    slowest = min(links, key=lambda link: min(link.up, link.down))
    print(
        f"Model: {nbytes // 4:,} parameters ({nbytes / 1e6:,g} MB). Compute time per step: "
        f"{format_duration(compute_s)} (--step)."
    )
    print(f"Machines: {len(links)}. Slowest link: {slowest.name}, {min(slowest[1:]) / 1e6:.4g} Mbit/s.")
    console().print(table(columns, rows, len(rows)))
    print(
        f"Recommended: {best['name']}, the method closest to DDP that spends at least "
        f"{MIN_COMPUTE_FRACTION:.0%} of the time computing."
    )
    print(
        "All figures are per step and ignore latency and CPU overhead. 'MB sent' is the mean per machine,\n"
        "'transfer' is the time on the network, and 'computing' is the share of the step spent computing."
    )
    print(
        f"See docs/benchmarks.md for the effect on the loss up to every={DILOCO_INNER_STEPS}. "
        "Larger values may hurt more."
    )


def _parse_model_size(text: str) -> int:
    """Parse MODEL-SIZE into bytes. A parameter count such as ``25M`` is converted at 4 bytes each."""
    match = _PARAMETERS.fullmatch(text.strip())
    try:
        parameters = {"k": 1e3, "m": 1e6}.get(match[2].lower(), 1e9) * float(match[1]) if match else 0
        nbytes = round(4 * parameters) if match else as_bytes(text)
    except (ValueError, OverflowError):
        nbytes = 0
    if not isinstance(nbytes, int) or not 0 < nbytes < 1e18 or not text.strip()[-1].isalpha():
        raise ConfigError(
            f"Invalid MODEL-SIZE {text!r}. Use a size such as 100MB, or a parameter count such as "
            "25M or 1.3B."
        )
    return nbytes


def _parse_step_time(text: str) -> float:
    try:
        duration = as_seconds(text if text[-1:].isalpha() else f"{text}s")
    except ValueError:
        duration = 0.0
    if not isinstance(duration, float) or not 1e-6 <= duration < 1e9:
        raise ConfigError(f"Invalid --step value {text!r}. Use a positive duration such as 300ms or 2s.")
    return duration


def _parse_links(text: str) -> list[MachineLink]:
    """Parse ``--machines``: comma-separated ``UP[:DOWN]`` rates, or the name or path of a layout.

    A layout is a file that describes the machines and links of an emulated network (``frogzmq lab``).
    """
    if not text.strip()[:1].isdigit() or text.lower().endswith(".toml"):
        from frogzmq.workbench.lab.layout import load_layout

        return [MachineLink(host.name, host.up, host.down) for host in load_layout(text).hosts]
    links = []
    for number, entry in enumerate(text.split(","), 1):
        up, _, down = entry.strip().partition(":")
        try:
            rates = [float(str(as_rate(rate_text))) for rate_text in (up, down or up)]
        except ValueError:
            rates = [0.0]
        if not all(1 <= rate < 1e15 for rate in rates):
            raise ConfigError(
                f"Invalid --machines entry {entry!r}. Give UP or UP:DOWN for each machine as positive rates "
                "with a unit, such as 20Mbit:100Mbit,50Mbit."
            )
        links.append(MachineLink(f"machine {number}", *rates))
    return links


def _measured_links(directory: Path) -> list[MachineLink]:
    """Return the bandwidth that the responding machines report. Machines with a known uplink come first.

    An unknown uplink is assumed to equal the slowest known one, and an unknown downlink to be unlimited.
    """
    from frogzmq.cli.monitor.feed import read_state_once
    from frogzmq.cli.query import PeerQuery

    alternative = "Alternatively, specify the bandwidth of each machine, as in --machines 20Mbit,50Mbit."
    try:
        with PeerQuery(directory):
            machines = [
                machine for machine in read_state_once(directory).overview()["machines"] if machine["answers"]
            ]
    except PeerUnreachable as error:
        raise ConfigError(f"{error} {alternative}") from None
    known = [machine["uplink"] for machine in machines if machine["uplink"]]
    unknown = ", ".join(machine["name"] for machine in machines if not machine["uplink"])
    if not known:
        raise ConfigError(
            f"No upload bandwidth has been measured yet ({unknown}). Run this command while a job is "
            f"saturating the uplinks. {alternative}"
        )
    if unknown:
        print(f"Not measured yet, and assumed to match the slowest uplink: {unknown}.")
    return [
        MachineLink(machine["name"], machine["uplink"] or min(known), machine["downlink"] or math.inf)
        for machine in sorted(machines, key=lambda machine: not machine["uplink"])
    ]
