"""Fixtures for tests of the peer process as a user meets it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.accounts import Account, account


@pytest.fixture
def user() -> Iterator[Account]:
    with account() as user:
        yield user
