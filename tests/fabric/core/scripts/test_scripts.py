"""Each script in this directory reproduces its recorded output. ``pytest --rewrite`` records it again."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.simulation.script import check_script

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_reproduces_its_recorded_output(path: Path, rewrite: bool) -> None:
    recorded, actual = check_script(path, rewrite=rewrite)
    assert actual == recorded


def test_scripts_are_discovered():
    assert len(SCRIPTS) >= 6
