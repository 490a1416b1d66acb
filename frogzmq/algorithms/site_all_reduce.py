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
from functools import reduce
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from frogzmq.algorithms.all_reduce import GroupTransport
from frogzmq.algorithms.quantize import BLOCK, block_count, block_slices, decode, encode
from frogzmq.devices.conversion import as_bytes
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

    The quantization errors carry over to other groups and sites. A run that fails leaves them unchanged.
    """

    def __init__(self, count: int, bits: int) -> None:
        self._bits = bits
        self._error = torch.zeros(block_count(count), BLOCK, dtype=torch.float32, device="cpu")
        self._shard = slice(0, 0)  # the shard that this rank summed last
        self._shard_error = self._error[:0]

    def run(self, group: GroupHandle, sites: Sequence[Hashable], values: Tensor) -> None:
        """Replace the flat ``values`` with their sum over all ranks. ``sites`` must be equal on all ranks."""
        layout = SiteLayout(sites, len(self._error))
        shard = layout.shards[group.rank] if layout.shards else slice(0, 0)
        blocks = self._error.clone()
        blocks.view(-1)[: len(values)].add_(values)
        if shard == self._shard:
            shard_sum = self._shard_error.clone()
        else:  # other ranks now own the previous shard, so its error becomes part of the input
            blocks[self._shard].add_(self._shard_error)
            shard_sum = torch.zeros_like(blocks[shard])

        sections = {rank: blocks[layout.sections[rank]] for rank in layout.members[sites[group.rank]]}
        self._sum_in_site(group, sections)
        rows = encode(sections[group.rank], self._bits)
        if layout.shards:
            self._sum_over_sites(group, layout, rows, shard_sum)
            terms = [GroupTransport(group).all_gather(encode(shard_sum, self._bits), layout.shards)()]
        else:
            terms = self._gather_sections(group, layout, rows)
        for block_slice in block_slices(blocks):
            total = reduce(torch.add, (decode(term[block_slice], self._bits) for term in terms))
            part = values[block_slice.start * BLOCK : block_slice.stop * BLOCK]
            part.copy_(total.view(-1)[: len(part)])
        self._error = blocks
        self._shard = shard
        self._shard_error = shard_sum

    def _sum_in_site(self, group: GroupHandle, sections: Mapping[int, Tensor]) -> None:
        """Move the values of each section to the rank that sums it, and leave zeros in their place."""
        own = sections[group.rank]
        outgoing = {rank: section for rank, section in sections.items() if rank != group.rank}
        incoming = {rank: torch.empty_like(own) for rank in outgoing}
        _transfer(group, outgoing, incoming)
        for rank, section in outgoing.items():
            own.add_(incoming[rank])
            section.zero_()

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
        for block_slice in block_slices(total):
            for site_rows in received.values():
                total[block_slice].add_(decode(site_rows[block_slice], self._bits))
