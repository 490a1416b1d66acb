"""Fixtures for tests that need network namespaces."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.networks.netns import Lan, netns_unavailable_reason


@pytest.fixture
def lan() -> Iterator[Lan]:
    """A LAN of three machines. Skips the test if network namespaces are unavailable."""
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    with Lan(3) as lan:
        yield lan
