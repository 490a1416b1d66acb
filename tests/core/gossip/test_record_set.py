"""Copies of a set of records become equal, whatever was heard where, in two messages each way."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.core.gossip.record_set import RecordSet

Copy = RecordSet[str, tuple[int, str]]
RECORDS = st.dictionaries(st.sampled_from("abcdefgh"), st.integers(0, 5), max_size=8)


def copy_of(versions: dict[str, int], most: int = 100) -> Copy:
    copy: Copy = RecordSet(most, lambda record: record[0])
    take(copy, [(version, key) for key, version in versions.items()])
    return copy


def take(copy: Copy, records: list[tuple[int, str]]) -> None:
    for record in records:
        if copy.is_news(record[1], record[0]):
            copy.records[record[1]] = record


def versions(copy: Copy) -> dict[str, int]:
    return {key: record[0] for key, record in copy.records.items()}


@settings(deadline=None)
@given(RECORDS, RECORDS)
def test_one_comparison_makes_two_copies_equal(one: dict[str, int], other: dict[str, int]) -> None:
    """As after a partition, in which both sides have heard what the other has not."""
    mine, theirs = copy_of(one), copy_of(other)
    lacked, lacking = theirs.compare(versions(mine))
    assert lacking == any(version > other.get(key, -1) for key, version in one.items())
    take(mine, lacked)
    take(theirs, mine.compare(versions(theirs))[0] if lacking else [])
    both = {key: max(one.get(key, -1), other.get(key, -1)) for key in one | other}
    assert versions(mine) == versions(theirs) == both
    assert mine.compare(versions(theirs)) == ([], False)


def test_what_was_withdrawn_comes_back_only_when_it_is_newer_or_wanted() -> None:
    copy = copy_of({"a": 3, "b": 3})
    copy.withdraw("a")
    assert not copy.is_news("a", 3)
    assert copy.compare({"a": 3, "b": 3}) == ([], False), "nobody is asked for it again and again"
    assert copy.is_news("a", 4)
    copy.restore(lambda key: key == "a")
    assert copy.is_news("a", 3)


def test_a_full_copy_takes_newer_records_and_no_more_of_them() -> None:
    copy = copy_of({"a": 1, "b": 1, "c": 1}, most=2)
    assert versions(copy) == {"a": 1, "b": 1}
    take(copy, [(2, "a"), (2, "c")])
    assert versions(copy) == {"a": 2, "b": 1}
    for key in "ab":
        copy.withdraw(key)
    take(copy, [(1, "c"), (1, "d"), (1, "e")])
    assert versions(copy) == {"c": 1, "d": 1}
