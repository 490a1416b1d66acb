"""Compares the fingerprints of two members' samples, and explains a difference."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from frogzmq.fabric.wire.team import Setup

PROBE_ABSOLUTE_TOLERANCE = 0.01
PROBE_RELATIVE_TOLERANCE = 0.02
LIKELY_CAUSES = (
    "The likely causes are a split or shuffle without a seed, the order of a set, or a directory listing "
    "that is not sorted. Pass a seed, and put sorted() around set(), os.listdir() and glob()."
)
NOT_COMPARED = (
    "The team cannot check that its members have the same data, because it found no fixed labels or other "
    "fields to compare. Seed every split and shuffle, and sort sets and directory listings."
)
Fingerprints = Mapping[str, Sequence[float]]


def _close(ours: Sequence[float], theirs: Sequence[float]) -> bool:
    if ours == theirs:
        return True
    return len(ours) == len(theirs) and all(
        abs(a - b) <= PROBE_ABSOLUTE_TOLERANCE + PROBE_RELATIVE_TOLERANCE * max(abs(a), abs(b))
        for a, b in zip(ours, theirs, strict=True)
    )


def first_difference(ours: Fingerprints, theirs: Fingerprints) -> str:
    """Return the name of a fingerprint that differs, if any. Each kind of fingerprint has its own names."""
    return next((name for name, values in ours.items() if not _close(values, theirs.get(name, values))), "")


def have_same_samples(ours: Setup, theirs: Setup) -> bool:
    return not (
        first_difference(ours.probe, theirs.probe) or first_difference(ours.augmented, theirs.augmented)
    )


def digests_differ(ours: int | None, theirs: int | None) -> bool:
    """Compare two digests of a stream. None stands for one that is unknown."""
    return ours is not None and theirs is not None and ours != theirs


def are_comparable(ours: Setup, theirs: Setup) -> bool:
    return bool(ours.probe.keys() & theirs.probe.keys() or ours.augmented.keys() & theirs.augmented.keys())
