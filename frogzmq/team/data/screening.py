"""Loads batches on behalf of a member, and keeps samples that crash members out of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from frogzmq.fabric.wire.limits import TEAM_SUSPECT_RANGES
from frogzmq.fabric.wire.messages.heartbeats import LoadingSamples
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position
from frogzmq.team import schedule
from frogzmq.team.data.base import BatchRequest, Source
from frogzmq.team.data.seeding import derive_seed
from frogzmq.team.member import TeamMember
from frogzmq.team.protocol import events
from frogzmq.team.schedule import Spans

# Other samples to try, to tell a bad sample from broken storage or from a collate_fn that does not pad.
CONTROL_SAMPLES = 5

Batch = tuple[int, Spans]  # an epoch, and positions in its sample order


class ScreenedLoader:
    """Tells the peer what is being loaded, and tests suspect samples (see ``protocol/crashes.py``)."""

    def __init__(self, source: Source, member: TeamMember) -> None:
        self._source = source
        self._member = member
        self._tested: dict[int, Spans] = {}  # by epoch
        self._is_loading = False

    def epoch_size(self, position: Position, limit: int) -> int:
        """Call ``Source.epoch_size``. A stream is read by this call, so it counts as loading."""
        if self._source.length:
            return self._source.epoch_size(position, limit)
        self._member.notify(events.LoadingChanged(True))
        size = self._source.epoch_size(position, limit)
        self._member.notify(events.LoadingChanged(False))
        return size

    def usable(self, epoch: int, spans: Spans) -> Spans:
        """Return ``spans`` without the bad samples. Suspects among them are tested first."""
        member = self._member
        if not self._source.length or not (member.suspect_samples or member.bad_samples):
            return spans
        suspects = schedule.union(row[1:] for row in member.suspect_samples if row[0] == epoch)
        tested = self._tested.get(epoch, [])
        untested = schedule.without(schedule.intersection(spans, suspects), tested)
        if untested:
            self._test(epoch, untested, self._controls(epoch, suspects))
            recent = {other: done for other, done in self._tested.items() if abs(other - epoch) <= 1}
            self._tested = recent | {epoch: schedule.union(tested + untested)}
        return self._without_bad_samples(epoch, spans)

    def _without_bad_samples(self, epoch: int, spans: Spans) -> Spans:
        bad = set(self._member.bad_samples)
        pairs = zip(schedule.positions(spans), self._source.indices(epoch, spans), strict=True)
        return schedule.without(
            spans, [(position, position + 1) for position, index in pairs if index in bad]
        )

    def _controls(self, epoch: int, suspects: Spans) -> list[int]:
        """Return evenly spaced positions of samples that are presumably good."""
        length = self._source.epoch_size(Position(epoch=epoch), UNBOUNDED_END)
        spaced = {length * (2 * n + 1) // (2 * CONTROL_SAMPLES) for n in range(CONTROL_SAMPLES)}
        spans = schedule.union((position, position + 1) for position in spaced)
        others = self._without_bad_samples(epoch, schedule.without(spans, suspects))
        return schedule.positions(others or self._without_bad_samples(epoch, spans))

    def _test(self, epoch: int, spans: Spans, controls: list[int]) -> None:
        source = self._source
        member = self._member
        member.notify(events.LoadingChanged(True))
        for position, index in zip(schedule.positions(spans), source.indices(epoch, spans), strict=True):
            if index in member.bad_samples:
                continue
            self._member.announce_loading(LoadingSamples(testing=index))
            try:
                is_loadable = source.is_loadable(epoch, position)
            finally:
                self._member.announce_loading(LoadingSamples())
            if is_loadable and not self._spoils_batch(epoch, position, controls):
                continue
            if not any(source.is_loadable(epoch, control) for control in controls):
                break  # this machine's storage is at fault, and loading the batch will raise its error
            member.notify(events.SampleFailed(index))
        if not self._is_loading:  # prefetching tests suspects in the middle of ``load``
            member.notify(events.LoadingChanged(False))

    def _spoils_batch(self, epoch: int, position: int, controls: list[int]) -> bool:
        """Return whether the controls can be collated with each other, but not with this sample."""
        if len(controls) < 2 or self._source.is_loadable(epoch, position, controls[0]):
            return False
        return self._source.is_loadable(epoch, *controls)

    def load(self, batch: Batch, upcoming: Iterator[Batch]) -> Any:
        """Load a batch of usable samples. ``upcoming`` is a forecast of the following batches."""
        member = self._member
        request = self._request(batch)
        is_timed = not self._source.is_in_memory
        # A worker's crash is reported by ``report_worker_crash``, because this process survives it.
        is_announced = is_timed and bool(self._source.length) and not self._source.has_workers
        if is_timed:
            member.notify(events.LoadingChanged(True))
        if is_announced:
            self._announce_requests([request])
        self._is_loading = True
        try:
            loaded = self._source.load(request, map(self._request, upcoming))
        except Exception:
            self._announce_requests([request])
            raise
        finally:
            self._is_loading = False
        if is_announced:
            self._member.announce_loading(LoadingSamples())
        if is_timed:
            member.notify(events.LoadingChanged(False))
        return loaded

    def report_worker_crash(self) -> None:
        """Report the samples in flight if a worker has crashed. Call this before leaving the team."""
        if self._source.worker_died():
            self._announce_requests(self._source.in_flight())

    def _request(self, batch: Batch) -> BatchRequest:
        epoch, spans = batch
        setup = self._member.position.setup
        seed = derive_seed(setup.seed if setup else 0, epoch, spans[0][0]) if self._source.has_workers else 0
        return BatchRequest(epoch, spans, seed)

    def _announce_requests(self, requests: Iterable[BatchRequest]) -> None:
        ranges = [(request.epoch, *span) for request in requests for span in request.spans]
        self._member.announce_loading(LoadingSamples(ranges=ranges[:TEAM_SUSPECT_RANGES]))
