"""How gradients are divided into buckets, and how the buckets' memory is reused."""

from __future__ import annotations

from functools import partial
from itertools import cycle

import pytest
import torch
from support.team import teams
from torch import nn

from frogzmq.devices.conversion import as_bytes
from frogzmq.team.gradients import replica
from frogzmq.team.gradients.buckets import BucketedGradients, BucketMemory, ExactBucket
from frogzmq.team.member import TeamMember
from frogzmq.team.state.shared import SharedState


@pytest.mark.parametrize(("width", "quantized", "count"), [(64, False, 1), (640, False, 4), (640, True, 1)])
def test_small_model_has_several_buckets_unless_tiny_or_quantized(width, quantized, count) -> None:
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8)))
    state = SharedState(model, {}, verify_frozen=False)
    assert len(replica.Replica(state, use_script_settings=False, quantized=quantized).buckets) == count


def train_with_changing_uplink(is_slow_at_times, counts_path):
    """Train in a member's process. If ``is_slow_at_times``, its uplink is slow in every third step."""
    replica.MIN_BUCKET_BYTES, replica.SLOW_LINK_BUCKET_BYTES = 1 << 20, 64
    uplinks = cycle([1e9, 20e6 if is_slow_at_times else 0.0, 1e9])
    TeamMember.uplink = property(lambda member: next(uplinks))
    refresh = replica.Replica.refresh

    def count_buckets(self, **options):
        refresh(self, **options)
        with counts_path.open("a") as file:
            print(len(self.buckets), file=file)

    replica.Replica.refresh = count_buckets
    return teams.train(teams.Script())


@pytest.mark.integration
def test_all_members_use_smaller_buckets_while_one_has_a_slow_uplink(members, tmp_path):
    paths = [tmp_path / "slow.txt", tmp_path / "fast.txt"]
    started = members.start(*(partial(train_with_changing_uplink, path == paths[0], path) for path in paths))
    members.finish()
    teams.check_training(*started)
    slow, fast = ([int(count) for count in path.read_text().split()] for path in paths)
    assert slow == fast
    assert min(fast) == 1 < max(fast)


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


def test_a_gradient_of_a_result_keeps_its_values_when_later_steps_reuse_the_views() -> None:
    memory, parameters = BucketMemory(), [torch.empty(3), torch.empty(2, 2)]

    def step(value):
        bucket = ExactBucket(parameters, torch.float32, memory, 0)
        bucket.flat.fill_(value)
        return bucket

    being_sent = BucketedGradients({step(1): ["a", "b"]}, "ab")["b"]
    reused = step(2).views[1]
    assert step(3).views[1] is reused
    assert being_sent.tolist() == [[1, 1], [1, 1]]
