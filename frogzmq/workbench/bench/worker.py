"""One benchmark rank. Run it as ``python -m frogzmq.workbench.bench.worker SPEC``."""

from __future__ import annotations

import pkgutil
import sys
import time

import torch
import torch.distributed as dist

import frogzmq
from frogzmq.workbench.bench.collectives import Case
from frogzmq.workbench.bench.measure import SampleBlock, emit
from frogzmq.workbench.bench.placement import Placement
from frogzmq.workbench.bench.spec import Spec, block_length

# Imported on demand, because the last two need Linux.
PLACEMENTS = {
    "local": "frogzmq.workbench.bench.placement:LocalPlacement",
    "lab": "frogzmq.workbench.bench.lab.placement:LabPlacement",
    "lan": "frogzmq.workbench.bench.lan.placement:LanPlacement",
}


def run_block(placement: Placement, case: Case, label: str, length: int) -> SampleBlock:
    """Measure ``length`` iterations of one backend on this rank, and check their result."""
    group = placement.groups[label]
    block = SampleBlock(label, case.collective, case.nbytes, ops=placement.untimed_iterations + length)
    spans = []
    case.fill()
    with placement.count_block(block):
        for _ in range(block.ops):
            case.prepare()
            with placement.count_iteration():
                start = time.perf_counter()
                case.run(group)
                spans.append((start, time.perf_counter()))
    block.times_s = placement.times(spans, case.nbytes)
    if case.clobbers_inputs:
        case.fill()
        case.run(group)
    case.check(label, 1 if case.clobbers_inputs else block.ops)
    return block


def _from_rank_0(value: int) -> int:
    """Return rank 0's value on every rank. This also acts as a barrier."""
    tensor = torch.tensor([value])
    dist.broadcast(tensor, 0)
    dist.barrier()
    return int(tensor.item())


def _warm_up(spec: Spec, placement: Placement, case: Case, label: str) -> int:
    """Warm up a backend, and return the length of its blocks."""
    times = []
    for length in spec.warmup_blocks:
        times += run_block(placement, case, label, length).times_s
    if spec.seconds:
        return _from_rank_0(block_length(min(times), spec.block_s, dist.get_world_size()))
    return spec.block_lengths[case.nbytes]


def run_cell(spec: Spec, placement: Placement, case: Case) -> None:
    """Alternate the backends until the specified passes are done and the specified time is over."""
    labels = list(placement.groups)
    lengths = {label: _warm_up(spec, placement, case, label) for label in labels}
    start = time.monotonic()
    passes = 0
    has_time_left = False
    while passes < spec.passes or has_time_left:
        for label in labels:
            placement.report(run_block(placement, case, label, lengths[label]))
        labels.reverse()  # A block inherits the caches and CPU frequency that the previous one left behind.
        passes += 1
        if spec.seconds:
            fraction = min(1.0, (time.monotonic() - start) / spec.seconds)
            if dist.get_rank() == 0:
                emit("progress", cell=(case.collective, case.nbytes), fraction=fraction, passes=passes)
            has_time_left = bool(_from_rank_0(int(fraction < 1)))
    case.close()


def main(spec: Spec) -> None:
    torch.set_num_threads(1)
    frogzmq.register()
    placement: Placement = pkgutil.resolve_name(PLACEMENTS[spec.placement])(spec)
    with placement.connect():
        for collective, nbytes in spec.cells():
            run_cell(spec, placement, placement.make_case(collective, nbytes))


if __name__ == "__main__":
    main(Spec.model_validate_json(sys.argv[1]))
