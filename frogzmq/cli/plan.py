"""``frogzmq plan``: what each way of exchanging costs over some lines, by arithmetic alone."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from frogzmq.cli.view import Columns, seconds, table
from frogzmq.commands import console
from frogzmq.config import as_bytes, as_rate, as_seconds
from frogzmq.daemon.bandwidth.scheduler import is_thin
from frogzmq.errors import ConfigError, PeerUnreachable

HEADERS = 1.05  # TCP's, IP's and ours
PACKED = 0.84  # what is left of float32 (``wire.frames``) on thin lines
ROUNDED = {8: 260 / 1024, 4: 132 / 1024}  # a block's bytes, of those in float32
FITS = 0.8  # the part of the time that machines compute
# inner steps of a round, unless its exchanges need more; with so much to spare
EVERY = 30
HEADROOM = 1.5
_PARAMETERS = re.compile(r"(\d+(?:\.\d+)?) ?([kmbg])", re.IGNORECASE)


class MachineLine(NamedTuple):
    """Bits per second."""

    name: str
    up: float
    down: float


class ExchangeCost(NamedTuple):
    name: str
    sent: float  # bytes of a machine in a step, on average
    line_s: float  # of a step
    step_s: float


def ways(nbytes: int, lines: Sequence[MachineLine], compute_s: float) -> list[ExchangeCost]:
    """The nearest to DDP first. Only streaming is taken to run beside the computing."""
    size = len(lines)
    rates = [min(line.up, line.down) / 8 for line in lines]
    each = 2 * (size - 1) / size * nbytes * HEADERS
    equal_s = each / min(rates)  # all reduce equal shares
    packed = PACKED if is_thin(8 * min(rates)) else 1.0
    shared_s = packed * max(nbytes * HEADERS / min(rates), size * each / sum(rates))
    found = [
        ("DDP over Gloo", each, equal_s),
        ("DDP", each * packed, shared_s),
        *((f"QuantizedState(bits={bits})", each * part, equal_s * part) for bits, part in ROUNDED.items()),
        (f"DiLoCo(every={EVERY})", each * packed / EVERY, shared_s / EVERY),
    ]
    every = max(EVERY, 10 * math.ceil(HEADROOM * equal_s * ROUNDED[4] / compute_s / 10))
    part = ROUNDED[4] / every
    streaming = ExchangeCost(
        f"DiLoCo(every={every}, fragments=4, bits=4)", each * part, equal_s * part, compute_s
    )
    return [
        *(ExchangeCost(name, sent, line_s, compute_s + line_s) for name, sent, line_s in found),
        streaming,
    ]


def show_plan(model: str, machines: str, step: str, directory: Path) -> None:
    nbytes = _bytes_of(model)
    compute_s = _seconds_of(step)
    lines = _given(machines) if machines else _measured(directory)
    if len(lines) < 2:
        raise ConfigError("one machine exchanges nothing; name two lines or more: --machines 20Mbit,50Mbit")
    rows = [way._asdict() | {"busy": compute_s / way.step_s} for way in ways(nbytes, lines, compute_s)]
    best = next(row for row in rows[1:] if row["busy"] >= FITS)
    columns: Columns = {
        "way": lambda row: row["name"],
        "MB sent": lambda row: f"{row['sent'] / 1e6:,.2f}",
        "line": lambda row: seconds(row["line_s"]),
        "step": lambda row: seconds(row["step_s"]),
        "computing": lambda row: f"{row['busy']:.0%}",
    }
    thinnest = min(lines, key=lambda line: min(line.up, line.down))
    print(f"{nbytes // 4:,} parameters, {nbytes / 1e6:,g} MB; a step computes {seconds(compute_s)} (--step).")
    print(f"{len(lines)} machines; the thinnest line: {thinnest.name}, {min(thinnest[1:]) / 1e6:.4g} Mbit/s.")
    console().print(table(columns, rows, len(rows)))
    print(f"Fits: {best['name']}, the nearest to DDP that computes {FITS:.0%} of the time or more.")
    print("Per step, without round trips and CPU; MB are the machines' mean.")
    print(f"docs/VARIANTS.md has the cost in loss up to every={EVERY}; longer rounds may cost more.")


def _bytes_of(text: str) -> int:
    count = _PARAMETERS.fullmatch(text.strip())
    try:
        many = {"k": 1e3, "m": 1e6}.get(count[2].lower(), 1e9) * float(count[1]) if count else 0
        nbytes = round(4 * many) if count else as_bytes(text)
    except (ValueError, OverflowError):
        nbytes = 0
    if not isinstance(nbytes, int) or not 0 < nbytes < 1e18 or not text.strip()[-1].isalpha():
        raise ConfigError(
            f"MODEL-SIZE: {text!r} is not allowed; write its bytes as 100MB, or its parameters as 25M or 1.3B"
        )
    return nbytes


def _seconds_of(text: str) -> float:
    try:
        found = as_seconds(text if text[-1:].isalpha() else f"{text}s")
    except ValueError:
        found = 0.0
    if not isinstance(found, float) or not 1e-6 <= found < 1e9:
        raise ConfigError(f"--step: {text!r} is not allowed; write a time above 0, such as 300ms or 2s")
    return found


def _given(text: str) -> list[MachineLine]:
    if not text.strip()[:1].isdigit() or text.lower().endswith(".toml"):
        from frogzmq.workbench.lab.layout import load_layout

        return [MachineLine(host.name, host.up, host.down) for host in load_layout(text).hosts]
    lines = []
    for number, word in enumerate(text.split(","), 1):
        up, _, down = word.strip().partition(":")
        try:
            rates = [float(str(as_rate(each))) for each in (up, down or up)]
        except ValueError:
            rates = [0.0]
        if not all(1 <= rate < 1e15 for rate in rates):
            raise ConfigError(
                f"--machines: {word!r} is not allowed; write UP or UP:DOWN of each, as 20Mbit:100Mbit,50Mbit"
                " (rates above 0, with a unit)"
            )
        lines.append(MachineLine(f"machine {number}", *rates))
    return lines


def _measured(directory: Path) -> list[MachineLine]:
    from frogzmq.cli.monitor.feed import look_once
    from frogzmq.cli.query import PeerQuery

    instead = "or give the lines: --machines 20Mbit,50Mbit"
    try:
        with PeerQuery(directory):
            machines = [each for each in look_once(directory).overview()["machines"] if each["answers"]]
    except PeerUnreachable as error:
        raise ConfigError(f"{error}; {instead}") from None
    known = [each["uplink"] for each in machines if each["uplink"]]
    unknown = ", ".join(each["name"] for each in machines if not each["uplink"])
    if not known:
        raise ConfigError(f"no uplink is measured yet ({unknown}): ask while a job fills them, {instead}")
    if unknown:
        print(f"Not measured, and taken to be as the thinnest: {unknown}.")
    return [
        MachineLine(each["name"], each["uplink"] or min(known), each["downlink"] or math.inf)
        for each in sorted(machines, key=lambda each: not each["uplink"])
    ]
