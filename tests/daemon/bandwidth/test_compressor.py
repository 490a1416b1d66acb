"""Floating-point chunks are compressed on slow links, as long as compression makes them smaller."""

from __future__ import annotations

import numpy as np
import pytest
from support.wire_samples import CHUNK

from frogzmq.core.connections.contact import AMPLE_BPS
from frogzmq.daemon.bandwidth.compression import (
    SKIP_AFTER_INCOMPRESSIBLE,
    SLOW_LINK_BPS,
    Compressor,
    is_slow_link,
)
from frogzmq.types import Role
from frogzmq.wire.floats import decompress_floats
from frogzmq.wire.frames import encode_tag_and_dtype

NOISE = np.random.default_rng(1).standard_normal(5000).astype("<f4").view(np.uint8)
HEADER = CHUNK._replace(size=len(NOISE))


def test_chunk_is_compressed_once_and_cached_for_all_destinations() -> None:
    compressor = Compressor()
    compressed, width = compressor.compress(HEADER, NOISE, "float32")
    assert width == 4
    assert decompress_floats(compressed, 4, len(NOISE)) == NOISE.tobytes()
    assert compressor.compress(HEADER, NOISE, "float32")[0] is compressed
    compressor.clear_cache()
    assert compressor.compress(HEADER, NOISE, "float32")[0] is not compressed


def test_point_to_point_messages_use_the_dtype_in_their_header() -> None:
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "complex64"))
    assert Compressor().compress(header, NOISE, None)[1] == 4
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "int32"))
    assert Compressor().compress(header, NOISE, None) == (NOISE, 0)


@pytest.mark.parametrize(("dtype", "size"), [("int32", 20_000), ("float32", 400)])
def test_integers_and_small_chunks_are_not_compressed(dtype: str, size: int) -> None:
    original = NOISE[:size]
    payload, width = Compressor().compress(HEADER._replace(size=size), original, dtype)
    assert payload is original
    assert width == 0


def test_fast_or_unmeasured_lan_link_is_not_slow() -> None:
    assert [is_slow_link(rate) for rate in (0.0, 20e6, SLOW_LINK_BPS)] == [False, True, False]


def test_wan_link_counts_as_slow_until_it_is_measured() -> None:
    assert [is_slow_link(0.0, rtt_s) for rtt_s in (0.0003, 0.03)] == [False, True]
    assert [is_slow_link(AMPLE_BPS, 0.08, lossy=lossy) for lossy in (False, True)] == [False, True]
    assert not is_slow_link(AMPLE_BPS, 0.0003, lossy=True)
    assert not is_slow_link(SLOW_LINK_BPS, 0.08, lossy=True)


def test_compression_is_skipped_for_a_while_after_incompressible_data() -> None:
    compressor = Compressor()
    random = np.frombuffer(np.random.default_rng(1).bytes(len(NOISE)), np.uint8)
    assert compressor.compress(HEADER, random, "float32")[1] == 0
    widths = [
        compressor.compress(HEADER._replace(index=n), NOISE, "float32")[1]
        for n in range(1, SKIP_AFTER_INCOMPRESSIBLE + 2)
    ]
    assert widths == [0] * SKIP_AFTER_INCOMPRESSIBLE + [4]
