"""Tracks samples that crash the members that load them.

When a member exits while loading, its peer adds the samples to its final heartbeat, and they become
*suspects*. The next member to load a suspect first tests it by itself. If that fails too, the sample is *bad*
and is skipped for the rest of the run. Both lists spread by heartbeat. Members need not agree on them,
because each member reports the samples that it has skipped.
"""

from __future__ import annotations

from dataclasses import replace

from frogzmq.fabric.wire.limits import TEAM_BAD_SAMPLES, TEAM_SUSPECT_RANGES
from frogzmq.fabric.wire.messages.heartbeats import Crashes
from frogzmq.team.protocol.events import Effect, Log
from frogzmq.team.protocol.roster import Roster


def merge_crash_reports(roster: Roster, theirs: Crashes, epoch: int, out: list[Effect]) -> None:
    """Add a teammate's suspects and bad samples to this member's, and forget suspects before ``epoch``."""
    mine = roster.beat.crashes
    if theirs.suspects or theirs.loading or mine.suspects:
        ranges = {row for row in (*mine.suspects, *theirs.suspects, *theirs.loading) if row[0] >= epoch}
        roster.update(replace(mine, suspects=sorted(ranges)[-TEAM_SUSPECT_RANGES:]))
    for index in (*theirs.bad_samples, theirs.testing):
        if index >= 0:
            add_bad_sample(roster, index, out)


def add_bad_sample(roster: Roster, index: int, out: list[Effect]) -> None:
    """Skip a sample from now on, unless so many are skipped that the dataset itself must be broken."""
    bad_samples = roster.beat.crashes.bad_samples
    if index not in bad_samples and len(bad_samples) < TEAM_BAD_SAMPLES:
        roster.update(replace(roster.beat.crashes, bad_samples=[*bad_samples, index]))
        out.append(
            Log(
                f"Sample {index} has twice failed to load or to be collated with other samples. It is "
                f"skipped for the rest of the run. To find the cause, inspect dataset[{index}]."
            )
        )
