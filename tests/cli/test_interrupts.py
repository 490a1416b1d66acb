"""What repeated presses of Ctrl-C do to a job that a command is following."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from frogzmq.fleet.remote.launcher.session import interrupts


def test_ctrl_c_stops_then_kills_then_ends_the_command(monkeypatch):
    display = Mock()
    presses = interrupts.Interrupts(display)

    def press(now):
        monkeypatch.setattr(interrupts, "time", SimpleNamespace(monotonic=lambda: now))
        presses._on_interrupt()
        return ["kill" if kills else "stop" for kills in presses.take()]

    assert press(0.0) == ["stop"]
    assert press(0.01) == [], "a wrapper such as `uv run` has forwarded the same press"
    assert press(5.0) == ["kill"]
    assert "Killing the job's processes" in display.say.call_args.args[0]
    with pytest.raises(KeyboardInterrupt):
        press(10.0)
