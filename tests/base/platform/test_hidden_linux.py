"""Checks that the portable test run really hides Linux's facilities, and only from frogzmq."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.running import portable

pytestmark = pytest.mark.integration

USES = {
    "import select; select.epoll().close()": "has no attribute 'epoll'",
    "from os import eventfd": "cannot import name 'eventfd'",
    "import pathlib; pathlib.Path('/proc/self/stat').read_text()": "No such file or directory",
}


@pytest.mark.cold_start
@pytest.mark.parametrize(("code", "message"), USES.items())
def test_only_frogzmq_loses_a_linux_facility(code: str, message: str) -> None:
    env = portable.environment(os.environ | {"FROGZMQ_PLATFORM": "portable"})
    script = (
        f"exec({code!r}, {{'__name__': 'other'}}); print('ok'); exec({code!r}, {{'__name__': 'frogzmq.x'}})"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], env=env, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout == "ok\n"
    assert message in done.stderr
