"""A worker's short-lived state about launchers: its reservation, and its recent refusals."""

from __future__ import annotations

import math
import time

RESERVATION_S = 30.0
REFUSAL_LOG_INTERVAL_S = 60.0  # for each machine and type of request
MAX_LOGGED_REFUSALS = 32  # per interval


class Reservation:
    """Keeps a worker free for a job that is about to be launched."""

    def __init__(self) -> None:
        self._job_id = ""
        self._launcher_name = ""
        self._expires_at = -math.inf

    def take(self, job_id: str, launcher_name: str) -> None:
        self._job_id, self._launcher_name = job_id, launcher_name
        self._expires_at = time.monotonic() + RESERVATION_S

    def release(self, job_id: str) -> None:
        if job_id == self._job_id:
            self._expires_at = -math.inf

    def is_for(self, job_id: str) -> bool:
        return job_id == self._job_id and time.monotonic() < self._expires_at

    def other_holder(self, job_id: str) -> str:
        """Return the name of the machine that has reserved the worker for another job, if any."""
        return self._launcher_name if job_id != self._job_id and time.monotonic() < self._expires_at else ""


class RefusalLimiter:
    """Keeps repeated refusals from flooding the event log."""

    def __init__(self) -> None:
        self._logged_at: dict[tuple[str, str], float] = {}

    def should_log(self, key: str, subject: str) -> bool:
        now = time.monotonic()
        self._logged_at = {
            refusal: at for refusal, at in self._logged_at.items() if now - at < REFUSAL_LOG_INTERVAL_S
        }
        if (key, subject) in self._logged_at or len(self._logged_at) >= MAX_LOGGED_REFUSALS:
            return False
        self._logged_at[key, subject] = now
        return True
