"""The ``frogzmq sim`` command: runs scenarios and prints their results as text or JSON."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Sequence

from frogzmq.workbench.simulator.runner import Simulation, SimulationReport
from frogzmq.workbench.simulator.scenario import Scenario, builtin_directory, load_scenario

METRIC_LABELS = {
    "deaths": "peers that failed or left",
    "death_known_median_s": "  time until all peers knew, median",
    "death_known_s": "  time until all peers knew, maximum",
    "births": "peers that joined or restarted",
    "birth_known_median_s": "  time until all peers knew, median",
    "birth_known_s": "  time until all peers knew, maximum",
    "announcements": "announcements",
    "announcement_known_median_s": "  time to reach all peers, median",
    "announcement_known_s": "  time to reach all peers, maximum",
    "diameter_s": "network diameter (one-way delay)",
    "announcement_median_diameters": "  announcement time in diameters, median",
    "announcement_diameters": "  announcement time in diameters, maximum",
    "one_swarm_s": "time for membership to converge",
    "false_suspicions": "suspicions of healthy peers",
    "false_deaths": "healthy peers declared failed",
    "agreed": "all member lists correct at the end",
    "messages_per_peer_s": "messages per peer per second",
    "bytes_per_peer_s": "bytes per peer per second",
    "links_per_peer": "connections per peer",
}
"""The printed label of each metric. The keys appear in the JSON output and in a scenario's ``expect``.

An announcement is an update that one peer publishes, in order to measure how fast updates spread.
"""


def run_scenarios(
    names: Sequence[str], *, peers: Sequence[int] = (), seed: str | None = None, as_json: bool = False
) -> bool:
    """Run each scenario with each number of peers. Return False if any expectation was not met."""
    reports = []
    for name in names:
        scenario = load_scenario(name)
        for count in peers or [scenario.peers]:
            resized = scenario.with_peers(count)
            if seed is not None:
                resized = resized.model_copy(update={"seed": seed})
            started = time.monotonic()
            report = Simulation(resized, _progress(name, resized)).run()
            if sys.stderr.isatty():
                print("\r\x1b[K", end="", file=sys.stderr)
            if as_json:
                print(json.dumps({"scenario": name, **report.as_json()}), flush=True)
            else:
                _print_report(name, report, time.monotonic() - started, scenario.peers)
            reports.append(report)
    if len(peers) > 1 and not as_json:
        _print_growth(reports)
    return not any(report.failed_expectations for report in reports)


def show_scenarios() -> None:
    """List the built-in scenarios."""
    for path in sorted(builtin_directory().glob("*.toml")):
        print(f"{path.stem:10} {load_scenario(str(path)).about}")


def _progress(name: str, scenario: Scenario) -> Callable[[float], None]:
    if not sys.stderr.isatty():
        return lambda now: None
    return lambda now: print(
        f"\r{name}: {scenario.peers} peers, {now:.0f} of {scenario.lasts:.0f} s", end="", file=sys.stderr
    )


def _print_report(name: str, report: SimulationReport, elapsed_s: float, default_peers: int) -> None:
    scenario = report.scenario
    override_note = f" instead of {default_peers}" if scenario.peers != default_peers else ""
    print(f"{name}: {scenario.about}")
    print(
        f"  {scenario.peers} peers{override_note} for {scenario.lasts:.0f} s, seed {scenario.seed!r}; "
        f"simulated in {elapsed_s:.0f} s"
    )
    for key, value in report.metrics.items():
        print(f"  {METRIC_LABELS[key]:48} {_format_metric(key, value)}")
    for kind, (count, size) in list(report.traffic_by_type.items())[:6]:
        print(f"    {kind:12} {count:8.3f} messages and {size:7.0f} bytes per peer per second")
    for text in report.failed_expectations:
        print(f"  EXPECTATION FAILED: {text}")
    print(flush=True)


def _format_metric(key: str, value: float) -> str:
    if math.isinf(value):
        return "never"
    if key == "agreed":
        return "yes" if value else "no"
    unit = " s" if key.endswith("_s") and not key.endswith("_per_peer_s") else ""
    return f"{value:.4g}{unit}" if abs(value) < 1000 else f"{value:.0f}{unit}"


def _print_growth(reports: Sequence[SimulationReport]) -> None:
    """Print how the traffic per peer grows with the number of peers."""
    first = reports[0]
    print("   peers   messages/s      bytes/s  vs. first")
    for report in reports:
        size = report.metrics["bytes_per_peer_s"]
        print(
            f"{report.scenario.peers:8} {report.metrics['messages_per_peer_s']:12.2f} {size:12.0f} "
            f"{size / first.metrics['bytes_per_peer_s']:10.2f}"
        )
