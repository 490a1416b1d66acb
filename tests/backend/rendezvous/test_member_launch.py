"""A process group under ``frogzmq run --nnodes MIN:MAX``, which starts members instead of ranks."""

from __future__ import annotations

import pytest
import torch.distributed as dist

import frogzmq


@pytest.mark.parametrize("ranks", [{}, {"rank": 0, "world_size": 1}])  # the latter as Accelerate calls it
def test_the_error_points_to_team_and_to_the_trainer_integration(monkeypatch, ranks):
    frogzmq.register()
    monkeypatch.setenv("FROGZMQ_NNODES", "1:8")
    for name in ("RANK", "MASTER_ADDR", "FROGZMQ_STORE"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(frogzmq.ConfigError, match="Use frogzmq.Team .* prepare_trainer"):
        dist.init_process_group("gloo", **ranks)
