"""The times of day at which a worker runs jobs, as in ``--hours 19:00-07:00``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from frogzmq.errors import ConfigError

ANY_TIME = "always"
MINUTES_PER_DAY = 24 * 60
_TIME = re.compile(r"([0-9]{1,2})(?::([0-9]{2}))?")
_EXAMPLE = "Use the 24-hour clock, as in 19:00-07:00 or 12:00-13:00,19:00-07:00."


@dataclass(frozen=True)
class Hours:
    """Daily ranges of local time. A range includes its start and excludes its end."""

    ranges: tuple[tuple[int, int], ...]  # minutes after midnight; crosses midnight if the end is smaller

    @classmethod
    def parse(cls, text: str) -> Hours:
        """Parse comma-separated ranges. Raises ``ConfigError`` if the text is invalid."""
        try:
            return cls(tuple(_parse_range(part.strip()) for part in text.split(",")))
        except ValueError as error:
            raise ConfigError(f"Invalid hours {text!r}: {error}. {_EXAMPLE}") from None

    def contains(self, moment: datetime) -> bool:
        """Whether the wall-clock time of ``moment`` is in one of the ranges."""
        minute = moment.hour * 60 + moment.minute
        return any(
            start <= minute < end if start < end else not end <= minute < start for start, end in self.ranges
        )

    def next_start(self, moment: datetime) -> datetime:
        """Return when the next range starts, to the minute."""
        minute = moment.hour * 60 + moment.minute
        return moment + timedelta(minutes=min((start - minute) % MINUTES_PER_DAY for start, _ in self.ranges))

    def __str__(self) -> str:
        return ",".join("-".join(f"{m // 60:02}:{m % 60:02}" for m in bounds) for bounds in self.ranges)


def parse_hours(text: str) -> str:
    """Return ``--hours`` as a worker stores it, which is empty for the whole day."""
    return "" if text.strip().lower() == ANY_TIME else str(Hours.parse(text))


def _parse_range(text: str) -> tuple[int, int]:
    bounds = re.split("[-–]", text)
    if len(bounds) != 2:
        raise ValueError(f"{text!r} is not a range with a start and an end")
    start, end = (_parse_time(bound.strip()) for bound in bounds)
    start %= MINUTES_PER_DAY
    if start == end:
        raise ValueError(f"{text!r} starts and ends at the same time (the whole day is 00:00-24:00)")
    return start, end


def _parse_time(text: str) -> int:
    if match := _TIME.fullmatch(text):
        hour, minute = int(match[1]), int(match[2] or 0)
        if minute < 60 and hour * 60 + minute <= MINUTES_PER_DAY:
            return hour * 60 + minute
    raise ValueError(f"{text!r} is not a time of day")
