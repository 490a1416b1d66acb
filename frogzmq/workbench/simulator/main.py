"""``frogzmq sim``: plays scenarios and prints what came out, for people or as JSON."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Sequence

from frogzmq.workbench.simulator.play import Play, PlayReport
from frogzmq.workbench.simulator.scenario import Scenario, read, shipped

WORDS = {
    "deaths": "peers that died or left",
    "death_known_median_s": "... known to all, half of them within",
    "death_known_s": "... known to all, every one within",
    "births": "peers that came or came back",
    "birth_known_median_s": "... known to all, half of them within",
    "birth_known_s": "... known to all, every one within",
    "announcements": "announcements",
    "announcement_known_median_s": "... at everyone, half of them within",
    "announcement_known_s": "... at everyone, every one within",
    "diameter_s": "network diameter, one way",
    "announcement_median_diameters": "... half of the announcements, in diameters",
    "announcement_diameters": "... every announcement, in diameters",
    "one_swarm_s": "one swarm (again) within",
    "false_suspicions": "suspicions of peers that lived",
    "false_deaths": "peers given up that lived",
    "agreed": "all lists right at the end",
    "messages_per_peer_s": "messages per peer and second",
    "bytes_per_peer_s": "bytes per peer and second",
    "links_per_peer": "links per peer",
}
"""What each measure of a report means."""


def play(
    names: Sequence[str], *, peers: Sequence[int] = (), seed: str | None = None, as_json: bool = False
) -> bool:
    """Play scenarios, each with every number of peers; False where an expectation was not met."""
    reports = []
    for name in names:
        scenario = read(name)
        for count in peers or [scenario.peers]:
            changed = scenario.sized(count)
            if seed is not None:
                changed = changed.model_copy(update={"seed": seed})
            started = time.monotonic()
            report = Play(changed, _progress(name, changed)).run()
            if sys.stderr.isatty():
                print("\r\x1b[K", end="", file=sys.stderr)
            if as_json:
                print(json.dumps({"scenario": name, **report.as_json()}), flush=True)
            else:
                _print(name, report, time.monotonic() - started, scenario.peers)
            reports.append(report)
    if len(peers) > 1 and not as_json:
        _print_growth(reports)
    return not any(report.broken for report in reports)


def show_scenarios() -> None:
    """List those that come with frogzmq."""
    for path in sorted(shipped().glob("*.toml")):
        print(f"{path.stem:10} {read(str(path)).about}")


def _progress(name: str, scenario: Scenario) -> Callable[[float], None]:
    if not sys.stderr.isatty():
        return lambda now: None
    return lambda now: print(
        f"\r{name}: {scenario.peers} peers, {now:.0f} of {scenario.lasts:.0f} s", end="", file=sys.stderr
    )


def _print(name: str, report: PlayReport, took_s: float, usual: int) -> None:
    scenario = report.scenario
    other = f" instead of {usual}" if scenario.peers != usual else ""
    print(f"{name}: {scenario.about}")
    print(
        f"  {scenario.peers} peers{other} for {scenario.lasts:.0f} s, seed {scenario.seed!r}; "
        f"played in {took_s:.0f} s"
    )
    for key, value in report.measures.items():
        print(f"  {WORDS[key]:48} {_shown(key, value)}")
    for kind, (count, size) in list(report.kinds.items())[:6]:
        print(f"    {kind:12} {count:8.3f} messages and {size:7.0f} bytes per peer and second")
    for text in report.broken:
        print(f"  NOT AS EXPECTED: {text}")
    print(flush=True)


def _shown(key: str, value: float) -> str:
    if math.isinf(value):
        return "never"
    if key == "agreed":
        return "yes" if value else "no"
    unit = " s" if key.endswith("_s") and not key.endswith("_per_peer_s") else ""
    return f"{value:.4g}{unit}" if abs(value) < 1000 else f"{value:.0f}{unit}"


def _print_growth(reports: Sequence[PlayReport]) -> None:
    """How cost grows with the number of peers."""
    first = reports[0]
    print("   peers   messages/s      bytes/s   times the first")
    for report in reports:
        size = report.measures["bytes_per_peer_s"]
        print(
            f"{report.scenario.peers:8} {report.measures['messages_per_peer_s']:12.2f} {size:12.0f} "
            f"{size / first.measures['bytes_per_peer_s']:10.2f}"
        )
