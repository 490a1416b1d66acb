"""Lossless compression of floating-point data.

The elements of a gradient have similar magnitudes, so the bytes that hold their signs and exponents are
similar, and Huffman coding shrinks them to a third. Under autocast, a float32 gradient has only the precision
of bfloat16 or float16, so its lowest bytes are zero. In a sum of a few such gradients, they mostly still are.

The elements are therefore split into *planes*, one for each of their bytes (the shuffle filter of HDF5 and
Blosc). Each plane is compressed if that helps.

Format: the stored length of each plane (u32, least significant plane first), followed by the planes. A
plane of length 0 has only zeros, and one that has its full length is uncompressed. A shorter one is a single
Zstandard frame that includes its content size (RFC 8878).
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, TypeAlias

import zstandard

from frogzmq.errors import WireError

if TYPE_CHECKING:
    from numpy.typing import NDArray

Plane: TypeAlias = "NDArray[Any] | None"  # None if it has only zeros

WIDTHS = (2, 4, 8)  #: The sizes of the elements that can be compressed, in bytes.
MAX_COMPRESSED_RATIO = 0.95  #: A chunk that does not shrink below this ratio is sent uncompressed.
MAX_PLANE_RATIO = 0.98  # A plane that shrinks less is not worth the time to decompress it.
HUFFMAN_PARAMS = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST,
    window_log=17,  # With smaller blocks, it would spend time on coding mantissas, for a negligible saving.
    chain_log=6,
    hash_log=6,
    search_log=1,
    min_match=7,
    target_length=0,
    write_content_size=1,
    write_checksum=0,
)
"""Zstandard settings with almost no match search, because exponents do not form repeated sequences. They are
three times as fast as level 1, and the output is smaller.
"""


def compress_floats(data: bytes | memoryview, width: int) -> memoryview | None:
    """Compress little-endian elements of ``width`` bytes. Returns None if the saving is negligible."""
    import numpy as np  # imported lazily: a peer does not need numpy until ranks connect

    count, remainder = divmod(len(data), width)
    if remainder or not count:
        return None
    element = f"<u{width}"
    used_bits = int(np.bitwise_or.reduce(np.frombuffer(data, element)))
    compressor = zstandard.ZstdCompressor(compression_params=HUFFMAN_PARAMS)
    planes: list[bytes | memoryview] = []
    for offset, is_used in enumerate(used_bits.to_bytes(width, "little")):
        if not is_used:
            planes.append(b"")
            continue
        # Read whole elements from the plane's offset and truncate them, because numpy vectorizes that cast
        # but not a strided copy. The last read would extend past the data.
        plane = np.empty(count, np.uint8)
        plane[:-1] = np.frombuffer(data, element, count - 1, offset)
        plane[-1] = data[offset - width]
        compressed = compressor.compress(plane.data)
        planes.append(compressed if len(compressed) < MAX_PLANE_RATIO * count else plane.data)
    parts = [struct.pack(f"<{width}I", *map(len, planes)), *planes]
    if sum(map(len, parts)) >= MAX_COMPRESSED_RATIO * len(data):
        return None
    return memoryview(b"".join(parts))


def decompress_floats(compressed: bytes | memoryview, width: int, size: int) -> memoryview:
    """Invert ``compress_floats`` and return ``size`` bytes. Raises ``WireError`` if the input is invalid."""
    import numpy as np

    view = memoryview(compressed)
    position = 4 * width
    if width not in WIDTHS or size <= 0 or size % width or len(view) < position:
        raise WireError(
            f"{len(view)} compressed bytes cannot expand to {size} bytes with element size {width}."
        )
    lengths = struct.unpack_from(f"<{width}I", view)
    count = size // width
    if position + sum(lengths) != len(view) or max(lengths) > count:
        raise WireError(f"The compressed chunk has {len(view)} bytes, but its plane lengths are {lengths}.")
    planes: list[Plane] = []
    for length in lengths:
        stored: bytes | memoryview = view[position : position + length]
        position += length
        if 0 < length < count:
            stored = _decompress_plane(stored, count)
        planes.append(np.frombuffer(stored, np.uint8) if length else None)
    while len(planes) > 1:
        planes = [_join(low, high) for low, high in zip(planes[::2], planes[1::2], strict=True)]
    return memoryview(bytearray(size)) if planes[0] is None else planes[0].data.cast("B")


def _join(low: Plane, high: Plane) -> Plane:
    """Return a plane whose elements have these two halves."""
    import numpy as np

    if high is None:
        return None if low is None else low.astype(f"<u{2 * low.itemsize}")
    # Widening to a position half an element later fills the high halves and zeroes the low ones in one pass.
    # A strided copy would not be vectorized.
    halves = np.empty(2 * len(high) + 1, high.dtype)
    halves[0] = 0
    halves[1:].view(f"<u{2 * high.itemsize}")[:] = high
    joined = halves[:-1].view(f"<u{2 * high.itemsize}")
    if low is not None:
        joined |= low
    return joined


def _decompress_plane(plane: bytes | memoryview, size: int) -> bytes:
    try:
        # Check the declared size first, because the decompressor allocates that much memory.
        declared_size = zstandard.frame_content_size(plane)
        if declared_size != size:
            raise WireError(
                f"A plane of the compressed chunk declares {declared_size} bytes; expected {size}."
            )
        return zstandard.ZstdDecompressor().decompress(plane, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise WireError(f"The compressed chunk is malformed: {error}") from None
