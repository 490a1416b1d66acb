"""``--hours``."""

from __future__ import annotations

from datetime import datetime

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.hours import Hours


@pytest.mark.parametrize(
    ("text", "now", "inside", "change"),
    [
        ("19:00-07:00", "01 18:59:59", False, "01 19:00:00"),
        ("19:00-07:00", "01 19:00:00", True, "02 07:00:00"),
        ("19:00-07:00", "01 06:59:30", True, "01 07:00:00"),
        ("19:00-07:00", "01 07:00:00", False, "01 19:00:00"),
        ("12:00-13:30,19:00-07:00", "01 08:00:00", False, "01 12:00:00"),
        ("12:00-13:30,19:00-07:00", "01 13:30:00", False, "01 19:00:00"),
        ("20:00-24:00,00:00-03:00,02:00-05:00", "01 21:00:00", True, "02 05:00:00"),
        ("22:00-00:00", "01 23:59:00", True, "02 00:00:00"),
        ("00:00-24:00", "01 23:59:00", True, "02 23:59:00"),
    ],
)
def test_contains_and_next_change(text: str, now: str, inside: bool, change: str) -> None:
    hours, moment = Hours.parse(text), datetime.fromisoformat(f"2026-03-{now}")
    assert hours.contains(moment) == inside
    assert hours.next_change(moment) == datetime.fromisoformat(f"2026-03-{change}")
    assert str(hours) == text


def test_short_forms_are_normalized() -> None:
    assert str(Hours.parse(" 19 – 7 , 9:30-10")) == "19:00-07:00,09:30-10:00"


@pytest.mark.parametrize(
    "text", ["", "19:00", "7pm-7am", "25:00-07:00", "19:60-07:00", "8-8", "1-2,", "1-2-3"]
)
def test_invalid_hours_are_refused_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError, match="Invalid hours.*19:00-07:00"):
        Hours.parse(text)
