"""Local members take turns in preparing their data."""

from __future__ import annotations

import subprocess
import sys

import pytest
from filelock import FileLock

from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.config import WORKER_JOB_VARIABLE
from frogzmq.integrations import turns

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch, tmp_path):
    monkeypatch.setenv(WORKER_JOB_VARIABLE, str(tmp_path))
    monkeypatch.setattr(turns, "QUIET_WAIT_S", 0)
    monkeypatch.setattr(turns, "TURN_TIMEOUT_S", 0)


def test_a_wait_is_logged_and_has_a_deadline(caplog):
    with FileLock(turns._lock_path()), pytest.raises(DeadlineExceeded), turns.take_turn("prepare_data()"):
        pytest.fail("Another member has the turn.")
    assert "prepare_data() is waiting" in caplog.text


def test_turns_nest_and_end_with_an_exception():
    with pytest.raises(KeyError), turns.take_turn("outer"), turns.take_turn("inner"):
        raise KeyError
    with FileLock(turns._lock_path(), timeout=0), pytest.raises(DeadlineExceeded), turns.take_turn("next"):
        pytest.fail("The earlier turn has not ended.")


@pytest.mark.integration
def test_a_child_shares_the_turn_and_a_process_that_dies_loses_it():
    code = "import os, torch\nfrom frogzmq.integrations import turns\nwith turns.take_turn(''): os._exit(3)"
    assert subprocess.call([sys.executable, "-c", code], timeout=60) == 3
    with turns.take_turn("parent"):
        assert subprocess.call([sys.executable, "-c", code], timeout=60) == 3
