from __future__ import annotations

import pytest
from support.storage.windows import windows_rules  # noqa: F401  a fixture

from frogzmq.fabric.store.disk import Store


@pytest.fixture
def store(tmp_path):
    with Store(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
def other(tmp_path):
    """The store of a second machine."""
    with Store(tmp_path / "other") as opened:
        yield opened
