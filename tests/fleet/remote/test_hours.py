"""``--hours``."""

from __future__ import annotations

from datetime import datetime

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.hours import Hours


@pytest.mark.parametrize(
    ("text", "now", "paused_until"),
    [
        ("19:00-07:00", "18:59:59", "19:00"),
        ("19:00-07:00", "19:00:00", None),
        ("19:00-07:00", "06:59:30", None),
        ("19:00-07:00", "07:00:00", "19:00"),
        ("09:00-17:00", "17:00:00", "09:00"),
        ("12:00-13:30,19:00-07:00", "08:00:00", "12:00"),
        ("12:00-13:30,19:00-07:00", "13:30:00", "19:00"),
        ("20:00-24:00,00:00-03:00,02:00-05:00", "21:00:00", None),
        ("20:00-24:00,00:00-03:00,02:00-05:00", "05:00:00", "20:00"),
        ("22:00-00:00", "23:59:00", None),
        ("00:00-24:00", "23:59:00", None),
    ],
)
def test_a_pause_lasts_until_the_next_range(text: str, now: str, paused_until: str | None) -> None:
    hours, moment = Hours.parse(text), datetime.fromisoformat(f"2026-03-01 {now}")
    assert paused_until == (None if hours.contains(moment) else f"{hours.next_start(moment):%H:%M}")
    assert str(hours) == text


def test_short_forms_are_normalized() -> None:
    assert str(Hours.parse(" 19 – 7 , 9:30-10")) == "19:00-07:00,09:30-10:00"


@pytest.mark.parametrize(
    "text", ["", "19:00", "7pm-7am", "25:00-07:00", "19:60-07:00", "8-8", "1-2,", "1-2-3"]
)
def test_invalid_hours_are_refused_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match="Invalid hours.*19:00-07:00"):
        Hours.parse(text)
