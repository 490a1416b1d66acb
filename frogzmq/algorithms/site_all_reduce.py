"""A quantized all-reduce that first sums inside each site, so that a site sends one quantized copy.

1. The ranks of a site divide the values into equal *sections*. Each rank sums one of them in float32.
2. Each rank quantizes its section, and sends it to the ranks whose *shards* overlap it.
3. Each rank sums its shard over the sites, quantizes the sum, and sends it to all ranks.

The last two stages use error feedback, and all ranks decode the same bytes. If each rank is alone in its
site, the result is that of ``QuantizedAllReduce``.

Two sites need no shards. They upload just as much if they send their quantized sections to all ranks, which
saves one exchange and one quantization.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from fractions import Fraction
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from frogzmq.algorithms.all_reduce import GroupTransport
from frogzmq.algorithms.quantize import BLOCK, block_count, block_slices, decode, encode
from frogzmq.devices.conversion import as_bytes
from frogzmq.devices.transfers import CPU, moved
from frogzmq.fabric.client.group import GroupHandle

SITE_TAG = 2


def summing_sites(group: GroupHandle) -> Sequence[Hashable]:
    """Return each rank's site. Without sites, the ranks of a machine still share its link."""
    if group.sites:
        return group.sites
    if len(set(group.machines)) > 1:
        return group.machines
    return range(group.size)  # a single machine then rounds as separate ones do


def _divide(blocks: int, weights: Sequence[Fraction]) -> list[slice]:
    """Divide blocks into consecutive ranges whose sizes are proportional to ``weights``."""
    total = sum(weights)
    bounds = [0, *(blocks * weight // total for weight in accumulate(weights))]
    return [slice(start, stop) for start, stop in pairwise(bounds)]


def _overlap(own: slice, other: slice) -> slice:
    """Return the blocks of ``own`` that are also in ``other``, counted from the start of ``own``."""
    return slice(max(other.start - own.start, 0), max(other.stop - own.start, 0))


def _transfer(group: GroupHandle, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor]) -> None:
    """Send tensors to ranks and receive others from ranks, which may include this one."""
    messages = [
        group.messages.receive(rank, SITE_TAG, "uint8", [as_bytes(buffer)])
        for rank, buffer in incoming.items()
        if rank != group.rank and len(buffer)
    ]
    messages += [
        group.messages.send(rank, SITE_TAG, "uint8", as_bytes(data))
        for rank, data in outgoing.items()
        if rank != group.rank and len(data)
    ]
    if group.rank in incoming:
        incoming[group.rank].copy_(outgoing[group.rank])
    for message in messages:
        message.wait()


class SiteLayout:
    """The blocks that each rank sums. All sites own equally many, so that their uplinks have equal loads.

    Attributes:
        members: The ranks of each site.
        sections: By rank, the blocks that it sums for its site.
        shards: By rank, the blocks that it sums over all sites. It is empty if there are no shards.
    """

    def __init__(self, sites: Sequence[Hashable], blocks: int) -> None:
        self.members: dict[Hashable, list[int]] = {}
        for rank, site in enumerate(sites):
            self.members.setdefault(site, []).append(rank)
        self.sections: dict[int, slice] = {}
        for ranks in self.members.values():
            self.sections.update(zip(ranks, _divide(blocks, [Fraction(1)] * len(ranks)), strict=True))
        self.shards: list[slice] = []
        if len(self.members) > 2 or len(self.members) == len(sites):
            self.shards = _divide(blocks, [Fraction(1, len(self.members[site])) for site in sites])


class SiteAllReduce:
    """Repeatedly sums ``count`` values over all ranks, sending ``bits`` bits per value between sites.

    The arithmetic runs on the device of the values. The quantization errors stay in host memory between runs,
    and carry over to other groups and sites. A run that fails leaves them unchanged.
    """

    def __init__(self, count: int, bits: int) -> None:
        self._bits = bits
        self._error = torch.zeros(block_count(count), BLOCK, dtype=torch.float32, device="cpu")
        self._shard = slice(0, 0)  # the shard that this rank summed last
        self._shard_error = self._error[:0]

    def run(
        self, group: GroupHandle, sites: Sequence[Hashable], values: Tensor, factor: float = 1.0
    ) -> list[Tensor]:
        """Sum the flat ``values`` times ``factor``, and return the terms for ``decode_into`` in host memory.

        ``sites`` must be equal on all ranks.
        """
        layout = SiteLayout(sites, len(self._error))
        shard = layout.shards[group.rank] if layout.shards else slice(0, 0)
        blocks = moved(self._error, values.device).clone()
        blocks.view(-1)[: len(values)].add_(values, alpha=factor)
        shard_sum = moved(self._shard_error, values.device).clone()
        if shard != self._shard:  # other ranks now own the previous shard, so its error joins the input
            blocks[self._shard].add_(shard_sum)
            shard_sum = torch.zeros_like(blocks[shard])

        sections = {rank: blocks[layout.sections[rank]] for rank in layout.members[sites[group.rank]]}
        self._sum_in_site(group, sections)
        rows = moved(encode(sections[group.rank], self._bits), CPU)
        if layout.shards:
            self._sum_over_sites(group, layout, rows, shard_sum)
            rows = moved(encode(shard_sum, self._bits), CPU)
            terms = [GroupTransport(group).all_gather(rows, layout.shards)()]
        else:
            terms = self._gather_sections(group, layout, rows)
        self._error, self._shard, self._shard_error = moved(blocks, CPU), shard, moved(shard_sum, CPU)
        return terms

    def _sum_in_site(self, group: GroupHandle, sections: Mapping[int, Tensor]) -> None:
        """Move the values of each section to the rank that sums it, and leave zeros in their place."""
        own = sections[group.rank]
        outgoing = {rank: moved(section, CPU) for rank, section in sections.items() if rank != group.rank}
        incoming = {rank: torch.empty_like(own, device="cpu") for rank in outgoing}
        _transfer(group, outgoing, incoming)
        for rank in outgoing:
            own.add_(moved(incoming[rank], own.device))
            sections[rank].zero_()

    def _gather_sections(self, group: GroupHandle, layout: SiteLayout, rows: Tensor) -> list[Tensor]:
        """Send this rank's encoded section to all ranks, and return the encoded sum of each site."""
        sizes = [layout.sections[rank].stop - layout.sections[rank].start for rank in range(group.size)]
        ranges = [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
        gathered = GroupTransport(group).all_gather(rows, ranges)()
        return [torch.cat([gathered[ranges[rank]] for rank in ranks]) for ranks in layout.members.values()]

    def _sum_over_sites(self, group: GroupHandle, layout: SiteLayout, rows: Tensor, total: Tensor) -> None:
        """Send this rank's encoded section, and add every site's sum of this rank's shard to ``total``."""
        section = layout.sections[group.rank]
        outgoing = {rank: rows[_overlap(section, shard)] for rank, shard in enumerate(layout.shards)}
        shard = layout.shards[group.rank]
        received = {site: rows.new_empty((len(total), rows.shape[1])) for site in layout.members}
        incoming = {
            rank: received[site][_overlap(shard, layout.sections[rank])]
            for site, ranks in layout.members.items()
            for rank in ranks
        }
        _transfer(group, outgoing, incoming)
        terms = [moved(site_rows, total.device) for site_rows in received.values()]
        for block_slice in block_slices(total):
            for site_rows in terms:
                total[block_slice].add_(decode(site_rows[block_slice], self._bits))
