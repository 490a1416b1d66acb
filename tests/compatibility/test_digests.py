"""``frogzmq.store.put`` gives the digests that release 0.12.0 (021a9f00) gave. Users write them down."""

from unittest.mock import MagicMock

import numpy as np
import pytest
import torch

from frogzmq import store
from frogzmq.fabric.store.disk import Store

LARGE_FILE = bytes(range(256)) * 5000  # several chunks


@pytest.fixture(autouse=True)
def store_without_a_peer(tmp_path, monkeypatch):
    monkeypatch.setattr(Store, "of_peer", lambda: Store(tmp_path / "store"))
    monkeypatch.setattr(store, "StoreClient", MagicMock())


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "data/sub").mkdir(parents=True)
    (tmp_path / "data/a.txt").write_bytes(b"frog\n")
    (tmp_path / "data/sub/b.bin").write_bytes(LARGE_FILE)
    return tmp_path / "data"


def test_a_state_dict():
    """If this fails after a field was added, list it in ``_NEWER_FIELDS`` of ``fabric/store/states.py``."""
    nested = {
        "half": torch.ones(2, dtype=torch.bfloat16),
        "array": np.arange(3, dtype=np.int64),
        "names": ["a", ("b", 1.5, None)],
    }
    state = {"weight": torch.arange(12, dtype=torch.float32).reshape(3, 4), "step": 7, "nested": nested}
    assert store.put(state) == "2691a6566b97f68ccd171a87c0e8970a1b463310939f3c3ef5c253353d60f175"


def test_a_file(directory):
    digest = store.put(directory / "sub/b.bin")
    assert digest == "1b2d64d9e2ba080495b7cfe138428512bac2b9183e7d6c4445ddc454006b7386"


def test_a_directory(directory):
    assert store.put(directory) == "c5518f23b0846176d95dd1b40720c07b9fd8420dc7799b04b29c8756857ba026"
