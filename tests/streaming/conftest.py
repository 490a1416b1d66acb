"""A checkpoint of the small model in ``support.frameworks.streamed``."""

import pytest
from support.frameworks.streamed import save_checkpoint


@pytest.fixture
def path(tmp_path):
    return save_checkpoint(tmp_path)
