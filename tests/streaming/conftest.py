"""A checkpoint of the small model in ``support.streamed``."""

import pytest
from support.streamed import save_checkpoint


@pytest.fixture
def path(tmp_path):
    return save_checkpoint(tmp_path)
