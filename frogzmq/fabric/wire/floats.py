"""Lossless compression of floating-point data.

The elements of a gradient have similar magnitudes, so the bytes that hold their signs and exponents are
similar, and Huffman coding shrinks them to a third. The other bytes are noise unless most elements are
zero.

Each element is therefore split into byte planes: its lower half, the lower half of the remainder, and so on
down to two single bytes. Each plane is stored contiguously for all elements (the shuffle filter of HDF5 and
Blosc) and is compressed if that helps. This saves a sixth for float32 and a third for bfloat16.

Format: the stored length of each plane (u32, least significant plane first), followed by the planes. A
plane that has its full length is uncompressed. A shorter one is a single Zstandard frame that includes its
content size (RFC 8878).
"""

from __future__ import annotations

import struct

import zstandard

from frogzmq.errors import WireError

BYTE_PLANES = {2: ((0, 1), (1, 1)), 4: ((0, 2), (2, 1), (3, 1)), 8: ((0, 4), (4, 2), (6, 1), (7, 1))}
"""Maps an element size to the ``(offset, size)`` of each of its planes, in bytes."""
WIDTHS = tuple(BYTE_PLANES)
MAX_COMPRESSED_RATIO = 0.95  #: A chunk that does not shrink below this ratio is sent uncompressed.
# All planes are compressed if the lowest plane is zero in more than one in SPARSE_ONE_IN elements, as
# estimated from evenly spaced elements. In all other cases, only the most significant plane is compressed.
SPARSE_ONE_IN = 4
SAMPLE_ELEMENTS = 1024
MIN_SAMPLE_STRIDE = 15
DENSE_PARAMS = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST,
    window_log=16,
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
SPARSE_PARAMS = zstandard.ZstdCompressionParameters.from_level(1, write_content_size=1, write_checksum=0)


def compress_floats(data: bytes | memoryview, width: int) -> memoryview | None:
    """Compress little-endian elements of ``width`` bytes. Returns None if the saving is negligible."""
    import numpy as np  # imported lazily: a peer does not need numpy until ranks connect

    count, remainder = divmod(len(data), width)
    if remainder or not count:
        return None
    planes = BYTE_PLANES[width]
    stride = max(count // SAMPLE_ELEMENTS, MIN_SAMPLE_STRIDE) | 1  # odd, so that it covers all columns
    sample = np.ndarray((count,), f"<u{planes[0][1]}", data, 0, (width,))[::stride]
    is_sparse = SPARSE_ONE_IN * (len(sample) - np.count_nonzero(sample)) > len(sample)
    compressor = zstandard.ZstdCompressor(compression_params=SPARSE_PARAMS if is_sparse else DENSE_PARAMS)
    position = 4 * len(planes)
    out = np.empty(position + len(data), np.uint8).data
    for index, (offset, size) in enumerate(planes):
        plane = out[position : position + count * size]
        # Read whole elements from the plane's offset and truncate them, because numpy vectorizes that cast
        # but not a strided copy. The last read would extend past the data.
        np.frombuffer(plane, f"<u{size}")[:-1] = np.frombuffer(data, f"<u{width}", count - 1, offset)
        plane[-size:] = bytes(data[-width:])[offset : offset + size]
        length = len(plane)
        if is_sparse or index == len(planes) - 1:
            compressed = compressor.compress(plane)
            if len(compressed) < length:
                length = len(compressed)
                plane[:length] = compressed
        struct.pack_into("<I", out, 4 * index, length)
        position += length
    if position >= MAX_COMPRESSED_RATIO * len(data):
        return None
    return memoryview(bytes(out[:position])) if is_sparse else out[:position]  # frees a mostly unused buffer


def decompress_floats(compressed: bytes | memoryview, width: int, size: int) -> memoryview:
    """Invert ``compress_floats`` and return ``size`` bytes. Raises ``WireError`` if the input is invalid."""
    import numpy as np

    view = memoryview(compressed)
    planes = BYTE_PLANES.get(width, ())
    position = 4 * len(planes)
    if not planes or size <= 0 or size % width or len(view) < position:
        raise WireError(
            f"{len(view)} compressed bytes cannot expand to {size} bytes with element size {width}."
        )
    lengths = struct.unpack_from(f"<{len(planes)}I", view)
    count = size // width
    if position + sum(lengths) != len(view):
        raise WireError(f"The compressed chunk has {len(view)} bytes, but its plane lengths are {lengths}.")
    out = np.empty(size, np.uint8).data
    for (offset, plane_width), length in zip(planes, lengths, strict=True):
        plane: bytes | memoryview = view[position : position + length]
        if length != count * plane_width:
            plane = _decompress_plane(plane, count * plane_width)
        # The lowest plane is widened to whole elements, which is faster than a strided copy.
        target = np.ndarray((count,), f"<u{plane_width if offset else width}", out, offset, (width,))
        target[:] = np.frombuffer(plane, f"<u{plane_width}")
        position += length
    return out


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
