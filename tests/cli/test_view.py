"""The details view of ``frogzmq peek``, rendered from sample snapshots."""

from __future__ import annotations

import io
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console
from support.cli.peek_samples import full_snapshot

from frogzmq.base.text import format_duration
from frogzmq.cli.monitor import details
from frogzmq.fabric.core.connections.contact import Seed


def rendered(snapshot: dict[str, Any], width: int = 200) -> str:
    out = io.StringIO()
    Console(file=out, width=width).print(details.render(snapshot))
    return out.getvalue()


def test_view_shows_every_section_of_the_snapshot() -> None:
    text = rendered(full_snapshot())
    for part in [
        "peer alpha",
        "pid 4242",
        "uptime 3m 12s",
        "50.0 MiB resident",
        "tcp://192.0.2.1:29650",  # the peer
        "beta",
        "31ms",
        "3.0 MiB",
        "400ms ago",  # a connected machine
        "protocol 1",
        "python 3.11.7",
        "0.2.0 (python 3.13.1)",  # software versions
        "2 rank processes: torch 2.13.0 · python 3.11.7 · frogzmq 0.1.0",
        "1 rank process: torch 2.14.1 · python 3.12.1 · frogzmq 0.1.0",
        "silent for 10 s",
        "tcp://192.0.2.3:1: refused",  # why a machine is down
        "Cluster members (3 alive)",
        "~180ms",
        "dead",
        "no response (reported by beta)",
        "delta",
        "group default of job run-7: 4 ranks",
        "mode auto",
        "order machine",
        "118 ops done, 2 in flight",
        "running",
        "alpha 0-1 · beta 2-3",
        "64.0 MiB leased, 128.0 MiB used of at most 8.0 GiB in /dev/shm/frogzmq-1",
        "send to rank 3",
        "17",
        "5.0 MiB",
        "bfloat16",
        "recv from any rank",  # pending messages
        "using a file, because shared memory was too small",
        "chunks sent 17",
        "chunk bytes sent 1.0 MiB",
        "rejected by peer b 2",
    ]:
        assert part in text, part
    assert "drops" not in text


def test_stragglers_are_shown_for_running_and_finished_groups() -> None:
    snapshot = full_snapshot()
    waited = "1 here 14.2s (71 %) > 2-3 beta 3.6s (18 %, including transfer)\n"
    assert f"waited for: {waited}" in rendered(snapshot).replace(" \n", "\n")
    finished = {"groups": [], "past_groups": snapshot["groups"]}
    assert f"Finished group default of job run-7: waited for {waited}" in rendered(snapshot | finished)
    snapshot["groups"][0]["waits"]["for"] = []
    assert "waited for" not in rendered(snapshot)


def test_empty_sections_show_a_notice() -> None:
    text = rendered(full_snapshot() | {"peers": [], "groups": [], "counters": {"drops": 0}})
    for part in [
        "No other peer is known",
        "No process group is open on this machine",
        "Counters: all zero",
    ]:
        assert part in text


def test_long_lists_are_truncated_with_a_count() -> None:
    snapshot = full_snapshot()
    group = snapshot["groups"][0]
    snapshot["peers"] = [snapshot["peers"][0]] * (details.MAX_PEERS + 5)
    group["mail"] |= {"waiting": group["mail"]["waiting"] * 15, "waits": 64}
    snapshot["groups"] = [group] * (details.MAX_GROUPS + 2)
    text = rendered(snapshot)
    assert "and 5 more" in text
    assert f"and {64 - details.MAX_MESSAGES} more" in text
    assert "and 2 more groups" in text


def test_names_are_not_interpreted_as_markup() -> None:
    snapshot = full_snapshot()
    snapshot["peers"][0]["name"] = "[red]x[/red]"
    snapshot["groups"][0]["job"] = "[/bold]"
    text = rendered(snapshot)
    assert "[red]x[/red]" in text
    assert "[/bold]" in text


def test_control_codes_from_other_machines_are_not_printed() -> None:
    snapshot = full_snapshot()
    snapshot["peers"][1] |= {"name": "gam\x1b[2Jma", "tried": {"\x1b[2J": "\x1b[2J"}}
    snapshot["groups"][0]["error"] = "\x1b[2J"
    assert "\x1b" not in rendered(snapshot)


def test_an_address_at_which_no_peer_has_answered_is_shown() -> None:
    seed = Seed("tcp://192.0.2.9:1")
    seed.error = "refused"
    assert "tcp://192.0.2.9:1: refused" in rendered(full_snapshot() | {"peers": [seed.row()]})


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 400))
def test_view_renders_at_any_width(width: int) -> None:
    assert rendered(full_snapshot(), max(width, 1))


@pytest.mark.parametrize(
    ("value", "text"),
    [(None, "-"), (0.00035, "0.35ms"), (0.031, "31ms"), (2.44, "2.4s"), (192, "3m 12s"), (18180, "5h 03m")],
)
def test_durations(value: float | None, text: str) -> None:
    assert format_duration(value) == text


@pytest.mark.parametrize(
    ("value", "text"), [(None, "-"), (0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (3 << 40, "3.0 TiB")]
)
def test_sizes(value: int | None, text: str) -> None:
    assert details.format_bytes(value) == text


def test_internal_errors_and_route_reasons_are_shown_if_present() -> None:
    snapshot = full_snapshot()
    assert "internal" not in rendered(snapshot)
    snapshot["counters"]["internal_errors"] = 2
    snapshot["peers"][0] |= {"way": "direct", "why": "90 Mbit/s instead of 20 via 10.77.1.2"}
    assert "internal errors 2" in rendered(snapshot)
    assert "tcp://192.0.2.2:29650 (90 Mbit/s instead of 20 via 10.77.1.2)" in rendered(snapshot)


def test_rank_count_ignores_duplicate_connections_and_launchers() -> None:
    versions = {"rank": True, "torch": "2.13.0", "python": "3.11.7", "version": "0.2.0", "groups": 0}
    rows = [{**versions, "pid": pid} for pid in (1, 1, 2, 2)] + [{**versions, "pid": 3, "torch": ""}]
    assert details.rank_lines(rows) == ["2 rank processes: torch 2.13.0 · python 3.11.7 · frogzmq 0.2.0"]
