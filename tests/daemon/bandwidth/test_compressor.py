"""What leaves packed: floats over thin lines, while it pays."""

from __future__ import annotations

import numpy as np
import pytest
from support.wire_samples import CHUNK

from frogzmq.core.connections.contact import AMPLE_BPS
from frogzmq.daemon.bandwidth.scheduler import (
    SKIP_AFTER_INCOMPRESSIBLE,
    SLOW_LINK_BPS,
    Compressor,
    is_slow_link,
)
from frogzmq.types import Role
from frogzmq.wire.frames import decompress_floats, encode_tag_and_dtype

NOISE = np.random.default_rng(1).standard_normal(5000).astype("<f4").view(np.uint8)
HEADER = CHUNK._replace(size=len(NOISE))


def test_floats_over_a_thin_line_are_packed_once_for_all_machines() -> None:
    packer = Compressor()
    packed, width = packer.compress(HEADER, NOISE, "float32")
    assert width == 4
    assert decompress_floats(packed, 4, len(NOISE)) == NOISE.tobytes()
    assert packer.compress(HEADER, NOISE, "float32")[0] is packed
    packer.clear_cache()
    assert packer.compress(HEADER, NOISE, "float32")[0] is not packed


def test_messages_between_ranks_tell_their_dtype() -> None:
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "complex64"))
    assert Compressor().compress(header, NOISE, None)[1] == 4
    header = HEADER._replace(role=Role.MESSAGE, descriptor=encode_tag_and_dtype(3, "int32"))
    assert Compressor().compress(header, NOISE, None) == (NOISE, 0)


@pytest.mark.parametrize(("dtype", "size"), [("int32", 20_000), ("float32", 400)])
def test_integers_and_few_bytes_go_as_they_are(dtype: str, size: int) -> None:
    given = NOISE[:size]
    payload, width = Compressor().compress(HEADER._replace(size=size), given, dtype)
    assert payload is given
    assert width == 0


def test_on_a_lan_lines_that_are_fast_or_not_known_are_not_worth_it() -> None:
    assert [is_slow_link(rate) for rate in (0.0, 20e6, SLOW_LINK_BPS)] == [False, True, False]


def test_until_an_uplink_is_measured_what_leaves_the_lan_is_packed() -> None:
    assert [is_slow_link(0.0, rtt_s) for rtt_s in (0.0003, 0.03)] == [False, True]
    assert [is_slow_link(AMPLE_BPS, 0.08, lossy=rough) for rough in (False, True)] == [False, True]
    assert not is_slow_link(AMPLE_BPS, 0.0003, lossy=True)
    assert not is_slow_link(SLOW_LINK_BPS, 0.08, lossy=True)


def test_what_did_not_get_shorter_is_not_tried_again_for_a_while() -> None:
    packer = Compressor()
    random = np.frombuffer(np.random.default_rng(1).bytes(len(NOISE)), np.uint8)
    assert packer.compress(HEADER, random, "float32")[1] == 0
    widths = [
        packer.compress(HEADER._replace(index=n), NOISE, "float32")[1]
        for n in range(1, SKIP_AFTER_INCOMPRESSIBLE + 2)
    ]
    assert widths == [0] * SKIP_AFTER_INCOMPRESSIBLE + [4]
