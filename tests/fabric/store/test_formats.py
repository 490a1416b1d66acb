"""The manifest and the file listing: round trips, limits, and fuzzing of the parsers."""

from __future__ import annotations

import ntpath
import posixpath
import struct
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.errors import ConfigError, WireError
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.wire import content
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest, build_manifest, page_refs, parse_manifest


def refs(count, start=0):
    return [ChunkRef.of(b"%d" % number) for number in range(start, start + count)]


def pack(chunks):
    return b"".join(bytes.fromhex(ref.digest) + struct.pack("<I", ref.size) for ref in chunks)


def root_of(pages, index_count=0, version=1, kind=0):
    return b"FZQR" + struct.pack("<BBI", version, kind, index_count) + pack(map(ChunkRef.of, pages))


def parse_listing(chunks, size, kind="directory"):
    return listing.parse(ContentManifest("0" * 64, kind, (), (), (), (), size), chunks)


@st.composite
def mutations(draw, original):
    data = bytearray(original)
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(data)))
        data[at : at + draw(st.integers(0, 4))] = draw(st.binary(max_size=4))
    return bytes(data)


@pytest.mark.parametrize("count", [0, 1, 5000])
def test_manifest_round_trip(count):
    manifest, pages = build_manifest("directory", refs(2), [*refs(count), *refs(count)[:3]])
    assert parse_manifest(pages[manifest.digest], pages.__getitem__) == manifest
    assert page_refs(pages[manifest.digest]) == list(manifest.pages[1:])
    assert len(manifest.chunks) == len(manifest.pages) + max(count, 2)


def test_inserting_a_chunk_changes_few_pages():
    data = refs(20_000)
    _, before = build_manifest("file", [], data)
    _, after = build_manifest("file", [], [*data[:100], ChunkRef.of(b"new"), *data[100:]])
    assert len(before) > 20
    assert len(after.keys() - before.keys()) <= 3


def test_a_root_that_repeats_one_page_is_refused_before_any_page_is_read():
    page = b"FZQP" + pack(refs(1) * 4096)
    root = root_of([]) + pack([ChunkRef.of(page)] * 600)
    with pytest.raises(WireError, match="2,457,600 chunks, but the limit is 2,097,152"):
        page_refs(root)


@pytest.mark.parametrize(
    ("chunks", "options", "message"),
    [
        ([ChunkRef("a" * 64, 0)], {}, "A chunk has 0 bytes"),
        ([ChunkRef("a" * 64, (1 << 20) + 1)], {}, "A chunk has 1048577 bytes"),
        ([ChunkRef("a" * 64, 1), ChunkRef("a" * 64, 2)], {}, "two different sizes"),
        ([ChunkRef("a" * 64, 1 << 20)] * 257, {"index_count": 257}, "bytes in its index"),
        (refs(1), {"index_count": 2}, "claims that 2"),
        (refs(1), {"version": 2}, "Install the same frogzmq release"),
        (refs(1), {"kind": 3}, "malformed"),
    ],
)
def test_invalid_manifests_are_refused(chunks, options, message):
    page = b"FZQP" + pack(chunks)
    with pytest.raises(WireError, match=message):
        parse_manifest(root_of([page], **options), lambda _: page)


def test_a_wrong_page_is_refused():
    with pytest.raises(WireError, match="is not the manifest page"):
        parse_manifest(root_of([b"FZQP" + pack(refs(1))]), lambda _: b"FZQP" + pack(refs(1, start=5)))


def test_oversized_content_cannot_be_built(monkeypatch):
    monkeypatch.setattr(content, "MAX_CONTENT_BYTES", 9)
    with pytest.raises(ConfigError, match="10 bytes, but the limit is 9"):
        build_manifest("file", [], refs(10))


@settings(max_examples=300)
@given(st.data())
def test_fuzzed_manifests_are_refused_or_consistent(data):
    page = b"FZQP" + pack(refs(3))
    page = data.draw(st.just(page) | mutations(page))
    root = root_of([page], index_count=1)
    root = data.draw(st.just(root) | mutations(root) | st.binary(max_size=60))
    with suppress(WireError):
        manifest = parse_manifest(root, lambda _: page)
        assert manifest.digest == ChunkRef.of(root).digest
        assert all(1 <= ref.size <= content.MAX_CHUNK_BYTES for ref in manifest.chunks)
        assert set(manifest.chunks) == {*manifest.pages, *manifest.index, *manifest.data}


def assert_confined(entries):
    assert len({entry.path for entry in entries}) == len(entries)
    for entry in entries:
        assert posixpath.normpath(posixpath.join("/dest", entry.path)) == f"/dest/{entry.path}"
        assert ntpath.normpath(ntpath.join("Q:\\dest", entry.path)).startswith("Q:\\dest\\")


VALID = [FileEntry("a", is_directory=True), FileEntry("a/b", 3, True), FileEntry("a.é", 4)]


@settings(max_examples=300)
@given(
    mutations(next(listing.encode(VALID))) | st.binary(max_size=40), st.sampled_from(["file", "directory"])
)
def test_fuzzed_listing_bytes_are_refused_or_confined(chunk, kind):
    with suppress(WireError):
        entries = parse_listing([chunk], 7, kind)
        assert sum(entry.size for entry in entries) == 7
        assert_confined(entries)


NAMES = st.sampled_from(["a", "A", "..", ".", "", "C:", "c:x", "a\\..", "\\", "\0", "é", "a b"])


@settings(max_examples=300)
@given(st.lists(st.lists(NAMES, min_size=1, max_size=3), max_size=3))
def test_fuzzed_paths_are_refused_or_confined(paths):
    prefixes = {"/".join(names[:stop]) for names in paths for stop in range(1, len(names) + 1)}
    entries = [FileEntry(path, is_directory=True) for path in sorted(prefixes, key=listing.sort_key)]
    with suppress(WireError):
        assert_confined(parse_listing(listing.encode(entries), 0))


def test_listing_round_trip():
    assert parse_listing(listing.encode(VALID), 7) == VALID


@pytest.mark.parametrize(
    ("paths", "message"),
    [
        (["../x"], r"'\.\.' part"),
        (["/x"], "absolute"),
        (["C:x"], "drive letter"),
        (["..\\x"], "backslash"),
        (["a\0b"], "NUL"),
        (["a", "a"], "listed twice"),
        (["b", "a"], "out of order"),
        (["a", "a/b"], "not a listed directory"),
        (["a" * 256], "limit of 255 bytes"),
        (["/".join("a" * 65)], "limit of 64 levels"),
        (["/".join(["a" * 200] * 6)], "limit of 1024 bytes"),
        ([".frogzmq-partial"], "reserved"),
    ],
)
def test_unsafe_listings_are_refused(paths, message):
    with pytest.raises(WireError, match=message):
        parse_listing(listing.encode(map(FileEntry, paths)), 0)


def test_a_listing_cannot_have_links_or_claim_more_data_than_it_has():
    with pytest.raises(WireError, match="malformed"):
        parse_listing([b"FZQL\1" + struct.pack("<BQH", 3, 0, 1) + b"a"], 0)
    with pytest.raises(WireError, match="do not add up"):
        parse_listing(listing.encode([FileEntry("a", 1 << 60)]), 1)


def test_too_many_entries_are_refused(monkeypatch):
    monkeypatch.setattr(listing, "MAX_ENTRIES", 2)
    with pytest.raises(WireError, match="limit of 2 files"):
        parse_listing(listing.encode(VALID), 7)
