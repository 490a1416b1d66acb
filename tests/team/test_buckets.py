"""How gradients are divided into buckets, and how the buckets' memory is reused."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from frogzmq.team.gradients import replica
from frogzmq.team.gradients.buckets import BucketMemory
from frogzmq.team.state.shared import SharedState
from frogzmq.tensors.conversion import as_bytes


@pytest.mark.parametrize(("width", "quantized", "count"), [(64, False, 1), (640, False, 8), (640, True, 1)])
def test_small_model_has_several_buckets_unless_tiny_or_quantized(width, quantized, count) -> None:
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8)))
    state = SharedState(model, {}, verify_frozen=False)
    assert len(replica.Replica(state, use_script_settings=False, quantized=quantized).buckets) == count


def test_bucket_is_reused_only_when_nothing_refers_to_it() -> None:
    memory = BucketMemory()
    bucket = memory.empty(0, 1024, torch.float32).fill_(1)
    being_sent = as_bytes(bucket[512:].view(2, -1))
    del bucket
    second = memory.empty(0, 1024, torch.float32).fill_(2)
    assert (being_sent.view("f4") == 1).all()
    del being_sent
    assert memory.empty(0, 1024, torch.float32).eq(1).all()  # new memory would be zero
    assert second.eq(2).all()
    assert memory.empty(0, 1024, torch.float64).shape == (1024,)
    assert memory.empty(1, 0, torch.float32).shape == (0,)
