"""The lint rule that keeps system-specific code in ``frogzmq/base/platform/``."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

violations = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "check_portability.py"))["violations"]


@pytest.mark.parametrize(
    ("code", "use"),
    [
        ("import json, fcntl", "fcntl"),
        ("from select import epoll", "select"),
        ("from os import getuid", "os.getuid"),
        ("os.eventfd_write(fd, 1)", "os.eventfd_write"),
        ("sock.getsockopt(6, socket.TCP_INFO)", "socket.TCP_INFO"),
        ("process.send_signal(signal.SIGKILL)", "signal.SIGKILL"),
        ("Popen(command, start_new_session=True)", "start_new_session="),
        ("open(f'/proc/{pid}/stat')", "/proc/"),
        ("shutil.rmtree(path)", "shutil.rmtree"),
        ("if sys.platform == 'win32': pass", "sys.platform"),
    ],
)
def test_system_specific_code_is_reported_with_its_line(code: str, use: str) -> None:
    assert violations(f"\n{code}") == [(2, use)]


def test_portable_code_and_prose_are_allowed() -> None:
    code = "import selectors; os.getpid(); signal.SIGTERM; socket.TCP_NODELAY; '/dev/shm is too small.'"
    assert violations(code) == []
