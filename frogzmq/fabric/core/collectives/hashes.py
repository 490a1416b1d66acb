"""The contribution hashes of one operation, which decide when it materializes in mode `faithful`.

A *contribution hash* covers the chunks of a part that one machine needs. That is the whole part, except in an
operation that scatters. It is the Merkle root of those chunks' digests, or the digest of a single chunk.

The machine that produces a part announces its hash in a message, and any machine can pass that on. A small
part, and one with a single chunk, needs no message, because the chunk headers already have all its digests.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from frogzmq.base.digests import root_of
from frogzmq.base.types import Digest
from frogzmq.fabric.core.plan.local import LocalPlan


class Contribution(NamedTuple):
    """A contribution hash, and the digests of the chunks that it covers, if they are known."""

    hash: Digest
    digests: Sequence[Digest] = ()


class ContributionHashes:
    """Matches the hashes that a machine has observed with the chunks that it has.

    `chunk_digests` is `Op.chunk_digests`, which grows as chunks arrive.
    """

    __slots__ = ("_chunk_digests", "_local_plan", "_observed", "_produced", "mismatched_part", "unverified")

    def __init__(self, local_plan: LocalPlan, chunk_digests: Mapping[tuple[int, int], Digest | None]) -> None:
        self._local_plan = local_plan
        self._chunk_digests = chunk_digests
        self._observed: dict[int, Contribution] = {}
        self._produced: dict[int, int] = {}  # The number of chunks of each local part so far.
        self.unverified = list(local_plan.announced_parts)
        """The parts that keep the operation from materializing, until their hash and their chunks match."""
        self.mismatched_part: int | None = None

    def count_produced(self, part: int) -> bool:
        """Count a chunk of a local part, and return whether the part's hash is now to be announced."""
        plan = self._local_plan.plan
        if not plan.announces_hashes:
            return False
        self._produced[part] = self._produced.get(part, 0) + 1
        return self._produced[part] == len(plan.part_spans[part])

    def observe(self, part: int, contribution: Contribution) -> None:
        """Record a hash that another machine has sent. A hash that is not needed here is ignored."""
        spans = self._local_plan.hashed_spans.get(part)
        if spans is None:
            return
        if len(spans) == 1:
            contribution = Contribution(contribution.hash, [contribution.hash])
        known = self._observed.setdefault(part, Contribution(contribution.hash))
        if known.hash != contribution.hash:
            self.mismatched_part = part
        elif len(contribution.digests) == len(spans):
            self._observed[part] = contribution

    def verify(self, part: int) -> bool:
        """Compare a part's hash with its chunks, if all are here. Return whether that was the last part."""
        if part not in self._observed or part not in self.unverified:
            return False
        received = self._from_chunks(part, self._local_plan.hashed_spans[part])
        if received is None:
            return False
        if received.hash != self._observed[part].hash:
            self.mismatched_part = part
            return False
        self.unverified.remove(part)
        return not self.unverified

    @property
    def missing(self) -> list[int]:
        """The parts whose hash is required, but has not been observed."""
        return [part for part in self.unverified if part not in self._observed]

    def held_for(self, part: int, host: int) -> Contribution | None:
        """Return the hash of a part for the machine `host`, if this machine has produced or observed it."""
        plan = self._local_plan.plan
        if not plan.verifies_hashes or part >= len(plan.parts):
            return None
        if part not in self.unverified:
            held = self._from_chunks(part, plan.spans_for(part, host))
            if held is not None:
                return held
        return self._observed.get(part) if plan.is_replicated else None

    def addresses(self, part: int) -> dict[int, Digest]:
        """Return the digests by which a part's chunks can be requested, by span.

        Identical chunks are left out, because their digest does not say which of them is missing.
        """
        observed = self._observed.get(part)
        if observed is None or not observed.digests:
            return {}
        spans_by_digest: dict[Digest, list[int]] = {}
        for span, digest in zip(self._local_plan.hashed_spans[part], observed.digests, strict=True):
            spans_by_digest.setdefault(digest, []).append(span)
        return {spans[0]: digest for digest, spans in spans_by_digest.items() if len(spans) == 1}

    def find(self, part: int, host: int) -> dict[Digest, int]:
        """Return, by digest, the spans of a part that `host` needs. They may not have arrived here yet."""
        plan = self._local_plan.plan
        if part >= len(plan.parts):
            return {}
        spans = {digest: span for span, digest in self.addresses(part).items()}
        for span in plan.spans_for(part, host):
            if (digest := self._chunk_digests.get((part, span))) is not None:
                spans[digest] = span
        return spans

    def _from_chunks(self, part: int, spans: Sequence[int]) -> Contribution | None:
        digests = [digest for span in spans if (digest := self._chunk_digests.get((part, span))) is not None]
        if not spans or len(digests) < len(spans):
            return None
        return Contribution(digests[0] if len(digests) == 1 else root_of(digests), digests)
