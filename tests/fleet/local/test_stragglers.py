"""The stragglers that a launcher reports at the end of a job."""

from __future__ import annotations

import pytest
from support.cli.peek_samples import full_snapshot, parsed_snapshot

from frogzmq.fleet.local.stragglers import Straggler, describe_stragglers, local_wait_shares


@pytest.mark.parametrize(
    ("shares", "text"),
    [
        ([], ""),
        ([0.9], ""),
        ([0.04, 0.71], "The other ranks waited for rank 1 on b during 71 % of the time."),
        ([0.3, 0.35], ""),  # similar shares, so neither rank stands out
        ([0.1, 0.7, 0.1, 0.65], "rank 1 on b during 70 % of the time, rank 3 on b during 65 % of the time."),
        ([0.0] * 7 + [0.5] * 6, "rank 10 on a during 50 % of the time and 2 more."),
    ],
    ids=str,
)
def test_only_clear_stragglers_are_named(shares: list[float], text: str) -> None:
    description = describe_stragglers(
        [Straggler(rank, "ab"[rank % 2], share) for rank, share in enumerate(shares)]
    )
    assert description.endswith(text)
    assert bool(description) == bool(text)


def test_launcher_reports_only_its_own_ranks_and_job() -> None:
    snapshot = full_snapshot() | {"past_groups": []}

    def shares(job: str = "run-7", world: int = 4, since: float = 5.0) -> dict[int, float]:
        return local_wait_shares(parsed_snapshot(**snapshot), job, range(2), world, since)

    assert shares() == {1: 0.71}  # rank 0 caused a negligible wait, and ranks 2 and 3 are remote
    assert shares("run-8") == shares(world=2) == {}
    assert shares(since=11.0) == {}  # an earlier job of the same name
    snapshot["past_groups"], snapshot["groups"] = snapshot["groups"], []
    assert shares() == {1: 0.71}
