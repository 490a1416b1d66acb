"""Fixtures for end-to-end tests of the peer process."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.installation.accounts import Account, account


@pytest.fixture
def user() -> Iterator[Account]:
    with account() as user:
        yield user
