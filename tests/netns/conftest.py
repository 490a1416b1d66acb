"""Fixtures for tests that need network namespaces."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.netns import Lan, refusal


@pytest.fixture
def lan() -> Iterator[Lan]:
    """A LAN of three machines. Skips the test if network namespaces are unavailable."""
    if refusal():
        pytest.skip(refusal())
    with Lan(3) as lan:
        yield lan
