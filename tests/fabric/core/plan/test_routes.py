"""Small collectives between sites give the reference result, and cross each uplink as rarely as possible.

``test_site_plans`` has the slower tests, with large tensors and machines that fail.
"""

from __future__ import annotations

from collections import Counter

import pytest
from support.ranks.reference import results
from support.ranks.samples import sample
from support.simulation.network import LinkModel
from support.simulation.sites import guess, make_sites

from frogzmq.base.types import (
    REDUCING,
    ROOTED,
    Descriptor,
    Mode,
    OpKind,
    Order,
    PeerId,
    ReduceOp,
    Role,
    dtype_of,
)
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.core.plan.routes import Sites
from frogzmq.fabric.core.settings import CoreSettings


def call(kind, numel, root=1):
    reduce = ReduceOp.SUM if kind in REDUCING else ReduceOp.NONE
    return Descriptor(kind, reduce, "float32", (numel,), root if kind in ROOTED else -1)


def planned_uploads(sites, descriptor):
    """Follow every chunk of the plan, and return how many copies of the tensor each site uploads."""
    site_of = tuple(ord(letter) - ord("a") for letter in sites)
    hosts = make_hosts({rank: PeerId(f"{rank:016x}") for rank in range(len(sites))})
    plan = make_plan(
        descriptor,
        hosts,
        Mode.AUTO,
        Order.MACHINE,
        chunk_bytes=1024,
        small_bytes=0,
        sites=Sites(site_of, (0.0,) * len(set(sites))),
    )
    uploaded = Counter()
    for piece in range(plan.num_pieces):
        for chunk in [(Role.RESULT, 0, piece), *((Role.PART, *source) for source in plan.chunks(piece))]:
            start, stop = plan.chunk_bounds(*chunk)
            for host, site in enumerate(sites):
                remote_hops = [hop for hop in plan.next_hops(host, *chunk) if sites[hop] != site]
                uploaded[site] += len(remote_hops) * (stop - start)
    return [uploaded[site] / descriptor.nbytes for site in sorted(uploaded)]


@pytest.mark.parametrize("sites", ["aabb", "aab", "aabbcc", "aabcd"])
def test_each_site_uploads_as_much_as_one_machine_of_a_ring_all_reduce(sites):
    count = len(set(sites))
    copies = planned_uploads(sites, call(OpKind.ALL_REDUCE, 12_288))
    assert copies == pytest.approx([2 * (count - 1) / count] * count, abs=0.05)


@pytest.mark.parametrize(("root", "copies"), [(3, [1, 0]), (0, [1, 1])])
def test_no_site_uploads_more_than_one_copy_for_a_reduce(root, copies):
    """Ranks are summed in order, so the sum ends in the last site, and travels from there to the root."""
    assert planned_uploads("aabb", call(OpKind.REDUCE, 12_288, root)) == copies


@pytest.mark.parametrize(
    "kind",
    [OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER, OpKind.BROADCAST, OpKind.ALL_GATHER],
    ids=lambda kind: kind.name.lower(),
)
@pytest.mark.parametrize("sites", ["aabb", "abcab"])
def test_result_equals_the_reference_although_chunks_are_lost_between_sites(sites, kind):
    lossy = LinkModel(delay_s=0.015, loss=0.1)
    cluster = make_sites(sites, wan=lossy, settings=CoreSettings(chunk_bytes=512, small_bytes=1))
    guess(cluster, sites)
    cluster.join()
    descriptor = call(kind, 400)
    ranks = range(cluster.size)
    inputs = [sample(dtype_of("float32"), 400, rank, special=False) for rank in ranks]
    cluster.run(cluster.post_all(descriptor, [values.tobytes() for values in inputs]))
    expected = results(descriptor, inputs, [[rank] for rank in ranks], Order.MACHINE)
    assert [cluster.results[rank][1] for rank in ranks] == [expected[rank] for rank in ranks]
