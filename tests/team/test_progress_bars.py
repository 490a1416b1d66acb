"""A team's log messages and a script's tqdm bar share one terminal."""

from __future__ import annotations

import io

import pyte
from tqdm import tqdm

from frogzmq.team.progress_bars import above_progress_bars


def test_a_message_gets_its_own_line_above_the_bar():
    output = io.StringIO()
    with tqdm(total=4, file=output, ncols=40):
        with above_progress_bars():
            output.write("A member joined.\r\n")
        screen = pyte.Screen(60, 3)
        pyte.Stream(screen).feed(output.getvalue())
    assert screen.display[0].rstrip() == "A member joined."
    assert "0/4" in screen.display[1]
