"""``frogzmq plan``: estimates the cost of each gradient exchange method from model size and bandwidth."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from frogzmq.base.text import format_duration
from frogzmq.cli.formatting import Columns, table
from frogzmq.cli.options import read_duration
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.config import as_rate, bytes_in, locate_runtime_dir
from frogzmq.fabric.core.plan.build import may_compress
from frogzmq.fabric.daemon.bandwidth.compression import is_slow_link
from frogzmq.fleet.commands import console
from frogzmq.team.protocol.encodings import GradientSize

HEADER_OVERHEAD = 1.05  # overhead factor for TCP, IP and frogzmq headers
# sizes after the lossless compression (``wire.floats``), relative to float32; see docs/benchmarks.md
FLOAT32_RATIO = 0.84
BFLOAT16_RATIO = 0.35  # also of one machine's gradient under autocast
AUTOCAST_SUM_RATIO = 0.5
# size after quantization relative to float32, by bit width: 256 values and a 4-byte scale replace 1024 bytes
QUANTIZATION_RATIO = {8: 260 / 1024, 4: 132 / 1024}
# a method is recommended only if machines compute for at least this fraction of the time
MIN_COMPUTE_FRACTION = 0.8
# DiLoCo's inner (local) steps between two synchronizations; streaming DiLoCo gets more if the link is slow
DILOCO_INNER_STEPS = 30
HEADROOM = 1.5  # the inner steps of streaming DiLoCo must take this many times as long as the exchange
_AUTOCAST_HINT = (
    "With torch.autocast or the Trainer's bf16=True, DDP and a Team send far less. Pass --autocast."
)
_AUTOCAST_NOTE = (
    "Compression is assumed to be on, which needs an idle core on a gigabit link. With gradient\n"
    "accumulation, exact gradients are 25% to 45% larger."
)
_PARAMETERS = re.compile(r"(\d+(?:\.\d+)?)\s*([kmbg])", re.IGNORECASE)


class Link(NamedTuple):
    """The upload and download bandwidth of a machine or of a site's shared link, in bits per second."""

    name: str
    up: float
    down: float
    machines: int = 1  # how many machines share the link


class ExchangeCost(NamedTuple):
    """The estimated cost of one method per training step. ``show_plan`` uses the field names as row keys."""

    name: str
    sent: float  # bytes sent, averaged over the links
    line_s: float  # transfer time on the network
    cpu_s: float  # time for quantization
    step_s: float  # total duration of the step


def estimate_costs(
    nbytes: int, links: Sequence[Link], compute_s: float, *, autocast: bool = False
) -> list[ExchangeCost]:
    """Estimate the cost of each method, ordered from the most to the least similar to DDP.

    Only streaming DiLoCo is assumed to overlap communication with computation. Transfers inside a site are
    assumed to take no time.
    """
    machine_count = sum(link.machines for link in links)
    rates = [min(link.up, link.down) / 8 for link in links]
    # With consecutive ranks, Gloo's ring leaves each site once.
    ring_bytes = 2 * (machine_count - 1) / machine_count * nbytes * HEADER_OVERHEAD
    # The exact all-reduce sums inside each site, so a site counts as one machine.
    exact_bytes = 2 * (len(links) - 1) / len(links) * nbytes * HEADER_OVERHEAD
    equal_shards_bytes, equal_shards_s = _equal_shards_cost(nbytes, links)
    gradient_ratio, bfloat16_ratio, float32_ratio = _sent_ratios(8 * min(rates), machine_count, autocast)
    # With shards weighted by bandwidth, the slowest machine must still transfer the model once, and the total
    # traffic is limited by the total bandwidth.
    weighted_shards_s = max(nbytes * HEADER_OVERHEAD / min(rates), len(links) * exact_bytes / sum(rates))
    quantized = []
    for bits, ratio in QUANTIZATION_RATIO.items():
        name = f"QuantizedState(bits={bits})"
        cpu_s = GradientSize(nbytes // 4, bits).cpu_s
        quantized.append((name, equal_shards_bytes * ratio, equal_shards_s * ratio, cpu_s))
        if len(links) < machine_count:  # A team sums inside each site, and gives all sites equal shares.
            quantized.append(
                (f"Team with {name}", exact_bytes * ratio, exact_bytes * ratio / min(rates), cpu_s)
            )
    every = DILOCO_INNER_STEPS
    diloco_ratio = float32_ratio / every
    blocking = [
        ("DDP over Gloo", ring_bytes, ring_bytes / min(rates), 0.0),
        ("DDP", exact_bytes * gradient_ratio, weighted_shards_s * gradient_ratio, 0.0),
        ('Team with exchange="bf16"', exact_bytes * bfloat16_ratio, weighted_shards_s * bfloat16_ratio, 0.0),
        *quantized,
        (f"DiLoCo(every={every})", exact_bytes * diloco_ratio, weighted_shards_s * diloco_ratio, 0.0),
    ]
    costs = [
        ExchangeCost(name, sent, line_s, cpu_s, compute_s + line_s + cpu_s)
        for name, sent, line_s, cpu_s in blocking
    ]
    # Streaming DiLoCo needs enough inner steps to hide a 4-bit exchange. Round up to a multiple of 10.
    needed_steps = HEADROOM * equal_shards_s * QUANTIZATION_RATIO[4] / compute_s
    every = max(DILOCO_INNER_STEPS, 10 * math.ceil(needed_steps / 10))
    ratio = QUANTIZATION_RATIO[4] / every
    name = f"DiLoCo(every={every}, fragments=4, bits=4)"
    return [*costs, ExchangeCost(name, equal_shards_bytes * ratio, equal_shards_s * ratio, 0.0, compute_s)]


def _sent_ratios(rate_bps: float, machines: int, autocast: bool) -> tuple[float, float, float]:
    """Return the relative sizes in which exact gradients, bfloat16 ones and DiLoCo's updates are sent."""
    if autocast and may_compress(rate_bps):  # on a gigabit link, this assumes an idle core
        return BFLOAT16_RATIO if machines == 2 else AUTOCAST_SUM_RATIO, BFLOAT16_RATIO, FLOAT32_RATIO
    if is_slow_link(rate_bps):
        return FLOAT32_RATIO, BFLOAT16_RATIO, FLOAT32_RATIO
    return 1.0, 0.5, 1.0


def _equal_shards_cost(nbytes: int, links: Sequence[Link]) -> tuple[float, float]:
    """Return the mean bytes per link and the seconds that the quantized all-reduce would need for float32.

    The DDP hook and DiLoCo do not sum inside a site. Each machine sends one shard to every other machine, and
    then each reduced shard enters every other site once.
    """
    machine_count = sum(link.machines for link in links)
    total_shards = 0
    seconds = 0.0
    for link in links:
        outside = machine_count - link.machines
        sent = link.machines * outside + link.machines * (len(links) - 1)
        received = link.machines * outside + outside
        total_shards += sent
        for shards, rate in ((sent, link.up), (received, link.down)):
            seconds = max(seconds, shards / machine_count * nbytes * HEADER_OVERHEAD / (rate / 8))
    return total_shards / len(links) / machine_count * nbytes * HEADER_OVERHEAD, seconds


def show_plan(model: str, machines: str, step: str, *, autocast: bool) -> None:
    """Print the cost table and a recommendation. The string arguments are the raw command-line values."""
    nbytes = _parse_model_size(model)
    compute_s = _parse_step_time(step)
    links = _parse_links(machines) if machines else _measured_links()
    machine_count = sum(link.machines for link in links)
    if machine_count < 2:
        raise ConfigError(
            "At least two machines are needed. List the bandwidth of each, as in --machines 20Mbit,50Mbit."
        )
    if len(links) == 1:
        raise ConfigError(
            f"--machines {machines} describes a single site, whose uplink would carry no traffic. List the "
            "LAN bandwidth of each machine instead, as in --machines 1Gbit,1Gbit."
        )
    costs = estimate_costs(nbytes, links, compute_s, autocast=autocast)
    rows = [cost._asdict() | {"busy": compute_s / cost.step_s} for cost in costs]
    # The first row is Gloo, which is shown only for comparison.
    best = next(row for row in rows[1:] if row["busy"] >= MIN_COMPUTE_FRACTION)
    columns: Columns = {
        "method": lambda row: row["name"],
        "MB sent": lambda row: f"{row['sent'] / 1e6:,.2f}",
        "transfer": lambda row: format_duration(row["line_s"]),
        "CPU": lambda row: format_duration(row["cpu_s"] or None),
        "step": lambda row: format_duration(row["step_s"]),
        "computing": lambda row: f"{row['busy']:.0%}",
    }
    slowest = min(links, key=lambda link: min(link.up, link.down))
    print(
        f"Model: {nbytes // 4:,} parameters ({nbytes / 1e6:,g} MB). Compute time per step: "
        f"{format_duration(compute_s)} (--step)."
    )
    has_sites = len(links) < machine_count
    count = f"{machine_count} in {len(links)} sites" if has_sites else str(machine_count)
    sender = "site" if has_sites else "machine"
    slowest_rate = min(slowest.up, slowest.down)
    print(f"Machines: {count}. Slowest link: {slowest.name}, {slowest_rate / 1e6:,.6g} Mbit/s.")
    console().print(table(columns, rows, len(rows)))
    print(
        f"Recommended: {best['name']}, the method closest to DDP that spends at least "
        f"{MIN_COMPUTE_FRACTION:.0%} of the time computing."
    )
    print(
        f"All figures are per step and ignore latency. 'MB sent' is the mean per {sender},\n"
        "'transfer' is the time on the network, and 'computing' is the share of the step spent computing.\n"
        "'CPU' is the time to quantize on one core. A Team needs it even with a GPU, but DDP's hook does not."
    )
    print("All methods below DDP change the training result.")
    if may_compress(slowest_rate):
        print(_AUTOCAST_NOTE if autocast else _AUTOCAST_HINT)
    if has_sites:
        print("The figures assume that each site has consecutive ranks and a much faster network inside.")
    print(
        f"See docs/benchmarks.md for the effect on the loss up to every={DILOCO_INNER_STEPS}. "
        "Larger values may hurt more."
    )


def _parse_model_size(text: str) -> int:
    """Parse MODEL-SIZE into bytes. A parameter count such as ``25M`` is converted at 4 bytes each."""
    match = _PARAMETERS.fullmatch(text.strip())
    try:
        parameters = {"k": 1e3, "m": 1e6}.get(match[2].lower(), 1e9) * float(match[1]) if match else 0
        nbytes = round(4 * parameters) if match else bytes_in(text)
    except (ValueError, OverflowError):
        nbytes = 0
    if not 0 < nbytes < 1e18 or not text.strip()[-1].isalpha():
        raise ConfigError(
            f"Invalid MODEL-SIZE {text!r}. Use a size such as 100MB, or a parameter count such as "
            "25M or 1.3B."
        )
    return nbytes


def _parse_step_time(text: str) -> float:
    return read_duration("--step", f"{text}s" if text[-1:].isdigit() else text, "1us")


def _parse_links(text: str) -> list[Link]:
    """Parse ``--machines``: comma-separated ``[COUNT@]UP[:DOWN]`` entries, or the name or path of a layout.

    A layout is a file that describes the machines and links of an emulated network (``frogzmq lab``).
    """
    if not text.strip()[:1].isdigit() or text.lower().endswith(".toml"):
        return _layout_links(text)
    links = []
    for number, entry in enumerate(text.split(","), 1):
        count, is_site, bandwidth = entry.strip().rpartition("@")
        if is_site and not re.fullmatch(r"[1-9][0-9]{0,5}", count):
            raise ConfigError(
                f"Invalid --machines entry {entry!r}. Give a site as COUNT@UP or COUNT@UP:DOWN, where COUNT "
                "is its number of machines, such as 3@20Mbit:100Mbit."
            )
        up, _, down = bandwidth.partition(":")
        try:
            rates = [as_rate(rate_text) for rate_text in (up, down or up)]
        except ValueError:
            rates = [0.0]
        if not all(1 <= rate < 1e15 for rate in rates):
            raise ConfigError(
                f"Invalid --machines entry {entry!r}. Give UP or UP:DOWN for each machine as positive rates "
                "with a unit, such as 20Mbit:100Mbit,50Mbit."
            )
        name = f"site {number}" if is_site else f"machine {number}"
        links.append(Link(name, rates[0], rates[1], int(count or 1)))
    return links


def _layout_links(name_or_path: str) -> list[Link]:
    """Return a layout's shared uplinks, and the links of the machines that are behind none."""
    from frogzmq.workbench.lab.layout import load_layout

    layout = load_layout(name_or_path)
    links = []
    for uplink in layout.uplinks:
        hosts = [host for host in layout.hosts if host.name in uplink.hosts]
        up = min(uplink.up, sum(host.up for host in hosts))
        down = min(uplink.down, sum(host.down for host in hosts))
        links.append(Link(uplink.name, up, down, len(hosts)))
    alone = [host for host in layout.hosts if layout.links_of(host) == [host]]
    return links + [Link(host.name, host.up, host.down) for host in alone]


def reported_links(machines: Sequence[dict[str, Any]]) -> list[Link]:
    """Return one link per site for the machines of an overview, with 0 for an unknown bandwidth.

    A site has the largest bandwidth that any of its machines reports.
    """
    own_links = [Link(row["name"], row["uplink"] or 0, row["downlink"] or 0) for row in machines]
    links = []
    sites: dict[str, list[Link]] = {}
    for machine, link in zip(machines, own_links, strict=True):
        if machine.get("site"):
            sites.setdefault(machine["site"], []).append(link)
        else:
            links.append(link)
    for site, members in sites.items():
        up = max(member.up for member in members)
        down = max(member.down for member in members)
        name = f"site {site}" if len(members) > 1 else members[0].name
        links.append(Link(name, up, down, len(members)))
    if len(links) == 1:  # The machines of a single site use only their own links.
        return own_links
    return links


def _measured_links() -> list[Link]:
    """Return the bandwidth that the responding machines report. Links with a known uplink come first.

    An unknown uplink is assumed to equal the slowest known one, and an unknown downlink to be unlimited.
    """
    from frogzmq.cli.monitor.feed import read_state_once
    from frogzmq.cli.pairing import report_other_protocols
    from frogzmq.fabric.client.peer_query import PeerQuery

    directory = locate_runtime_dir()[0]
    alternative = "Alternatively, specify the bandwidth of each machine, as in --machines 20Mbit,50Mbit."
    try:
        with PeerQuery(directory):
            machines = read_state_once(directory).overview()["machines"]
    except PeerUnreachable as error:
        raise ConfigError(f"{error} {alternative}") from None
    report_other_protocols()
    links = reported_links([machine for machine in machines if machine["answers"]])
    known = [link.up for link in links if link.up]
    unknown = ", ".join(link.name for link in links if not link.up)
    if not known:
        raise ConfigError(
            f"No upload bandwidth has been measured yet ({unknown}). Run this command while a job is "
            f"saturating the uplinks. {alternative}"
        )
    if unknown:
        print(f"Not measured yet, and assumed to match the slowest uplink: {unknown}.")
    return [
        link._replace(up=link.up or min(known), down=link.down or math.inf)
        for link in sorted(links, key=lambda link: not link.up)
    ]
