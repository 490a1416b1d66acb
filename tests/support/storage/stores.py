"""Builds directories and moves content between stores without peers."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from pathlib import Path

from frogzmq.fabric.store import listing
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.wire.content import ChunkRef, ContentKind, ContentManifest, build_manifest


def noise(size: int, seed: object = 0) -> bytes:
    return random.Random(repr((size, seed))).randbytes(size)


def write_tree(root: Path, files: Mapping[str, bytes]) -> Path:
    root.mkdir(parents=True, exist_ok=True)
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def read_tree(root: Path) -> dict[str, bytes]:
    return {
        path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if path.is_file()
    }


def transfer(source: Store, target: Store, manifest: ContentManifest) -> int:
    """Copy the chunks that ``target`` lacks, as a fetch does, and return their total size."""
    missing = target.missing(manifest.chunks)
    target.begin(manifest)
    for ref in missing:
        target.write_chunk(ref.digest, source.read_chunk(ref.digest))
    target.commit(manifest)
    return sum(ref.size for ref in missing)


def store_raw(
    store: Store, entries: Sequence[FileEntry], data: Sequence[bytes], kind: ContentKind = "directory"
) -> ContentManifest:
    """Store a listing without validating it, as a faulty machine might send it."""
    index = list(listing.encode(entries))
    manifest, _ = build_manifest(kind, list(map(ChunkRef.of, index)), list(map(ChunkRef.of, data)))
    store.begin(manifest)
    for chunk in (*index, *data):
        store.write_chunk(ChunkRef.of(chunk).digest, chunk)
    store.commit(manifest)
    return manifest
