"""What leaves packed: floats over thin lines, while it pays."""

from __future__ import annotations

import numpy as np
import pytest
from support.wire_samples import CHUNK

from frogzmq.core.connections.contact import PLENTY_BPS
from frogzmq.daemon.bandwidth.scheduler import REST, THIN_BPS, Compressor, is_thin
from frogzmq.types import Role
from frogzmq.wire.frames import address, unpack

NOISE = np.random.default_rng(1).standard_normal(5000).astype("<f4").view(np.uint8)
HEADER = CHUNK._replace(size=len(NOISE))


def test_floats_over_a_thin_line_are_packed_once_for_all_machines() -> None:
    packer = Compressor()
    packed, width = packer.pack(HEADER, NOISE, "float32")
    assert width == 4
    assert unpack(packed, 4, len(NOISE)) == NOISE.tobytes()
    assert packer.pack(HEADER, NOISE, "float32")[0] is packed
    packer.forget()
    assert packer.pack(HEADER, NOISE, "float32")[0] is not packed


def test_messages_between_ranks_tell_their_dtype() -> None:
    header = HEADER._replace(role=Role.MESSAGE, descriptor=address(3, "complex64"))
    assert Compressor().pack(header, NOISE, None)[1] == 4
    header = HEADER._replace(role=Role.MESSAGE, descriptor=address(3, "int32"))
    assert Compressor().pack(header, NOISE, None) == (NOISE, 0)


@pytest.mark.parametrize(("dtype", "size"), [("int32", 20_000), ("float32", 400)])
def test_integers_and_few_bytes_go_as_they_are(dtype: str, size: int) -> None:
    given = NOISE[:size]
    payload, width = Compressor().pack(HEADER._replace(size=size), given, dtype)
    assert payload is given
    assert width == 0


def test_on_a_lan_lines_that_are_fast_or_not_known_are_not_worth_it() -> None:
    assert [is_thin(rate) for rate in (0.0, 20e6, THIN_BPS)] == [False, True, False]


def test_until_an_uplink_is_measured_what_leaves_the_lan_is_packed() -> None:
    assert [is_thin(0.0, rtt_s) for rtt_s in (0.0003, 0.03)] == [False, True]
    assert [is_thin(PLENTY_BPS, 0.08, rough=rough) for rough in (False, True)] == [False, True]
    assert not is_thin(PLENTY_BPS, 0.0003, rough=True)
    assert not is_thin(THIN_BPS, 0.08, rough=True)


def test_what_did_not_get_shorter_is_not_tried_again_for_a_while() -> None:
    packer = Compressor()
    random = np.frombuffer(np.random.default_rng(1).bytes(len(NOISE)), np.uint8)
    assert packer.pack(HEADER, random, "float32")[1] == 0
    widths = [packer.pack(HEADER._replace(index=n), NOISE, "float32")[1] for n in range(1, REST + 2)]
    assert widths == [0] * REST + [4]
