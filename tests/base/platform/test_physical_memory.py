"""The size of the machine's RAM."""

from unittest.mock import Mock

import psutil

from frogzmq.base.platform.memory import total_memory


def test_the_total_includes_this_process():
    assert total_memory() > psutil.Process().memory_info().rss


def test_the_total_is_unknown_if_the_system_hides_it(monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", Mock(side_effect=PermissionError))
    assert total_memory() is None
