"""Manifests of stored content: which chunks make up a file, a directory or a training state.

A manifest is itself stored as chunks. Its *root* lists *pages*, and the pages list the content's chunks. The
digest of the root identifies the content. Pages end at boundaries that depend on the listed digests, so
inserting or changing a chunk changes only the root and the pages near it.

All integers are little-endian. A *reference* is a 32-byte digest followed by the chunk's size (u32)::

    root = "FZQR", format (u8), kind (u8), number of index chunks (u32), one reference per page
    page = "FZQP", one reference per chunk; over all pages, the index chunks come first, then the data chunks
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

from frogzmq.base.digests import Buffer, digest_chunk
from frogzmq.errors import ConfigError, WireError

FORMAT = 1
MAX_CHUNK_BYTES = 1 << 20
CUT_BYTES = 512 << 10  #: Files and tensors are cut into chunks of this size.
MAX_CHUNKS = 1 << 21  #: Index and data chunks per manifest, counting repeats.
MAX_CONTENT_BYTES = 1 << 40
MAX_INDEX_BYTES = 256 << 20

ContentKind: TypeAlias = Literal["file", "directory", "state"]
KINDS: tuple[ContentKind, ...] = ("file", "directory", "state")

_ROOT_MAGIC = b"FZQR"
_PAGE_MAGIC = b"FZQP"
_ROOT_HEADER = struct.Struct("<4sBBI")
_REFERENCE = struct.Struct("<32sI")
_MIN_PAGE_REFS = 128  # so that the root of the largest manifest fits in one chunk
_MAX_PAGE_REFS = 4096
_PAGE_BOUNDARY_ONE_IN = 512


class ChunkRef(NamedTuple):
    """A chunk's digest in lowercase hexadecimal, and its size in bytes."""

    digest: str
    size: int

    @classmethod
    def of(cls, data: Buffer) -> ChunkRef:
        return cls(digest_chunk(data).hex(), memoryview(data).nbytes)  # type: ignore[arg-type]  # as in digests


@dataclass(frozen=True)
class ContentManifest:
    """The chunks of one file, directory or state. Build it with ``build_manifest`` or ``parse_manifest``."""

    digest: str  #: The digest of the root, which is the digest that users see.
    kind: ContentKind
    pages: tuple[ChunkRef, ...] = field(repr=False)  #: The chunks that encode this manifest, root first.
    index: tuple[ChunkRef, ...] = field(repr=False)  #: The chunks of the file listing or of a state's JSON.
    data: tuple[ChunkRef, ...] = field(repr=False)  #: In order, with repeats.
    chunks: tuple[ChunkRef, ...] = field(repr=False)  #: ``pages + index + data`` without repeats.
    size: int  #: The bytes of ``data``: the total size of the files or tensors.


def build_manifest(
    kind: ContentKind, index: Sequence[ChunkRef], data: Sequence[ChunkRef]
) -> tuple[ContentManifest, dict[str, bytes]]:
    """Return the manifest of these chunks, and the bytes of its root and pages by digest.

    Raises:
        ConfigError: If the content exceeds a limit.
    """
    pages = [_PAGE_MAGIC + _pack(refs) for refs in _cut_pages([*index, *data])]
    refs = [ChunkRef.of(page) for page in pages]
    root = _ROOT_HEADER.pack(_ROOT_MAGIC, FORMAT, KINDS.index(kind), len(index)) + _pack(refs)
    try:
        manifest = _assemble(kind, (ChunkRef.of(root), *refs), tuple(index), tuple(data))
    except WireError as error:
        raise ConfigError(str(error)) from None
    return manifest, {ref.digest: page for ref, page in zip(manifest.pages, [root, *pages], strict=True)}


def is_root(prefix: bytes) -> bool:
    """Return whether a chunk that starts with these bytes can be the root of a manifest."""
    return prefix.startswith(_ROOT_MAGIC)


def page_refs(root: bytes) -> list[ChunkRef]:
    """Return the pages that a root lists. Raises ``WireError`` if it is malformed or exceeds a limit."""
    return _parse_root(root)[2]


def parse_manifest(root: bytes, read_page: Callable[[str], bytes]) -> ContentManifest:
    """Parse a manifest. ``read_page`` returns the bytes of a page by digest; they are verified here.

    Raises:
        WireError: If the manifest is malformed or exceeds a limit.
    """
    kind, index_count, pages = _parse_root(root)
    refs: list[ChunkRef] = []
    for ref in pages:
        page = read_page(ref.digest)
        if ChunkRef.of(page) != ref or not page.startswith(_PAGE_MAGIC):
            raise WireError(f"Chunk {ref.digest[:12]} is not the manifest page that its root describes.")
        refs += _unpack(page[len(_PAGE_MAGIC) :])
    return _assemble(kind, (ChunkRef.of(root), *pages), tuple(refs[:index_count]), tuple(refs[index_count:]))


def _parse_root(root: bytes) -> tuple[ContentKind, int, list[ChunkRef]]:
    """Return the kind, the number of index chunks, and the pages."""
    body_bytes = len(root) - _ROOT_HEADER.size
    if body_bytes < 0 or len(root) > MAX_CHUNK_BYTES or not is_root(root):
        raise WireError("This digest does not identify a file, a directory or a state.")
    _, version, kind, index_count = _ROOT_HEADER.unpack_from(root)
    if version != FORMAT:
        raise WireError(
            f"The manifest has format {version}, but this release reads format {FORMAT}. "
            "Install the same frogzmq release on all machines."
        )
    if kind >= len(KINDS) or body_bytes % _REFERENCE.size:
        raise WireError("The root of the manifest is malformed.")
    pages = _unpack(root[_ROOT_HEADER.size :])
    total = 0
    for page in pages:
        count, rest = divmod(page.size - len(_PAGE_MAGIC), _REFERENCE.size)
        if rest or not 1 <= count <= _MAX_PAGE_REFS:
            raise WireError(f"A manifest page cannot have {page.size} bytes.")
        total += count
    _check_limit("chunks", total, MAX_CHUNKS)  # before any page is fetched
    if index_count > total:
        raise WireError(f"The manifest has {total} chunks, but claims that {index_count} are index chunks.")
    return KINDS[kind], index_count, pages


def _assemble(
    kind: ContentKind, pages: tuple[ChunkRef, ...], index: tuple[ChunkRef, ...], data: tuple[ChunkRef, ...]
) -> ContentManifest:
    size = sum(ref.size for ref in data)
    _check_limit("bytes", size, MAX_CONTENT_BYTES)
    _check_limit("chunks", len(index) + len(data), MAX_CHUNKS)
    _check_limit("bytes in its index", sum(ref.size for ref in index), MAX_INDEX_BYTES)
    unique: dict[str, ChunkRef] = {}
    for ref in (*pages, *index, *data):
        if not 1 <= ref.size <= MAX_CHUNK_BYTES:
            raise WireError(f"A chunk has {ref.size} bytes. It must have 1 to {MAX_CHUNK_BYTES}.")
        if unique.setdefault(ref.digest, ref).size != ref.size:
            raise WireError(f"The manifest lists chunk {ref.digest[:12]} with two different sizes.")
    return ContentManifest(pages[0].digest, kind, pages, index, data, tuple(unique.values()), size)


def _check_limit(what: str, value: int, limit: int) -> None:
    if value > limit:
        raise WireError(f"The content has {value:,} {what}, but the limit is {limit:,}. Share it in parts.")


def _cut_pages(refs: Sequence[ChunkRef]) -> Iterator[Sequence[ChunkRef]]:
    start = 0
    for stop, ref in enumerate(refs, 1):
        count = stop - start
        at_boundary = count >= _MIN_PAGE_REFS and int(ref.digest[:4], 16) % _PAGE_BOUNDARY_ONE_IN == 0
        if at_boundary or count == _MAX_PAGE_REFS or stop == len(refs):
            yield refs[start:stop]
            start = stop


def _pack(refs: Iterable[ChunkRef]) -> bytes:
    return b"".join(_REFERENCE.pack(bytes.fromhex(ref.digest), ref.size) for ref in refs)


def _unpack(data: bytes) -> list[ChunkRef]:
    return [ChunkRef(digest.hex(), size) for digest, size in _REFERENCE.iter_unpack(data)]
