"""Decoding arbitrary bytes returns a message or raises ``WireError``, and never raises anything else."""

from __future__ import annotations

import importlib.util
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.wire import wire_strategies as ws
from support.wire.wire_samples import decode_datagram, encode_datagrams

from frogzmq.errors import WireError
from frogzmq.fabric.wire import frames, local
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Message, Packed
from frogzmq.fabric.wire.messages.monitoring import Peek

FUZZ = Path(__file__).with_name("fuzz_frames.py")
_spec = importlib.util.spec_from_file_location("fuzz_frames", FUZZ)
assert _spec is not None and _spec.loader is not None  # noqa: PT018
fuzz = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(fuzz)

prefixes = st.integers(0, 40).map(lambda kind: b"FZ" + bytes((PROTOCOL, kind)))
edits = st.lists(
    st.tuples(st.sampled_from(["flip", "cut", "insert", "truncate"]), st.integers(0), st.integers(1, 255))
)


def apply_edits(data: bytes, changes: list[tuple[str, int, int]]) -> bytes:
    changed = bytearray(data)
    for action, position, value in changes[:4]:
        at = position % (len(changed) + 1)
        if action == "flip" and at < len(changed):
            changed[at] ^= value
        elif action == "cut":
            del changed[at : at + value]
        elif action == "insert":
            changed[at:at] = bytes([value])
        elif action == "truncate":
            del changed[at:]
    return bytes(changed)


def check_frames(parts: list[bytes]) -> None:
    try:
        message = frames.decode(parts)
    except WireError:
        return
    if isinstance(message, frames.ChunkFrame):
        assert [frames.encode_chunk(message.header), message.payload] == parts
    else:
        assert frames.decode([frames.encode(message)]) == message


def check_datagram(datagram: bytes) -> None:
    try:
        message = decode_datagram(datagram)
    except WireError:
        return
    if isinstance(message, Packed):
        assert decode_datagram(encode_datagrams(message)[0]) == message


@given(st.lists(st.binary(max_size=200), max_size=4))
def test_random_frames(parts: list[bytes]) -> None:
    check_frames(parts)


@given(prefixes, st.lists(st.binary(max_size=200), min_size=1, max_size=3))
def test_random_bodies_after_a_valid_prefix(prefix: bytes, parts: list[bytes]) -> None:
    check_frames([prefix + parts[0], *parts[1:]])


@given(prefixes, ws.JSON_VALUES)
def test_random_json_after_a_valid_prefix(prefix: bytes, value: object) -> None:
    import json

    check_frames([prefix + json.dumps(value).encode()])


@given(ws.CONTROLS, edits)
def test_mutated_control_messages(message: Message, changes: list[tuple[str, int, int]]) -> None:
    check_frames([apply_edits(frames.encode(message), changes)])


@given(ws.chunks(), edits, edits)
def test_mutated_chunks(
    chunk: tuple[ChunkHeader, bytes], first: list[tuple[str, int, int]], second: list[tuple[str, int, int]]
) -> None:
    check_frames([apply_edits(frames.encode_chunk(chunk[0]), first), apply_edits(chunk[1], second)])


@given(st.integers(0, 255), st.binary(max_size=200))
def test_random_datagrams(kind: int, rest: bytes) -> None:
    check_datagram(bytes([kind]) + rest)
    check_datagram(rest)


@given(ws.BINARIES | ws.RANK_JSON, edits)
def test_mutated_datagrams(message: local.Datagram, changes: list[tuple[str, int, int]]) -> None:
    check_datagram(apply_edits(encode_datagrams(message)[0], changes))


@given(
    st.lists(st.tuples(st.sampled_from([0, 3, 4, 10, 65, 71, 71, 200]), st.binary(max_size=20)), max_size=12)
)
def test_assembler_recovers_from_any_sequence_of_datagrams(stream: list[tuple[int, bytes]]) -> None:
    assembler = local.Assembler()
    for kind, rest in stream:
        try:
            assembler.feed(bytes([kind]) + rest)
        except WireError:
            continue
    try:
        assembler.feed(b"\x00")  # An error discards buffered fragments, so the next message starts afresh.
    except WireError:
        pass
    assert assembler.feed(local.encode_json(Peek())[0]) == Peek()


def test_fuzz_corpus_contains_only_valid_messages() -> None:
    seeds = fuzz.corpus()
    assert len(seeds) >= 39
    assert all(fuzz.check(data) for data in seeds)


def test_mutation_produces_both_valid_and_invalid_inputs() -> None:
    rng = random.Random(7)
    seeds = fuzz.corpus()
    accepted = sum(fuzz.check(fuzz.mutate(rng.choice(seeds), rng)) for _ in range(5000))
    assert 100 < accepted < 4900


@pytest.mark.integration
def test_fuzzer_runs_as_a_script() -> None:
    process = subprocess.run(
        [sys.executable, str(FUZZ), "--seconds", "1", "--seed", "1"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    if importlib.util.find_spec("atheris") is None:
        summary = re.search(r"tried (\d+) inputs, (\d+) were valid messages\. No failures\.", process.stdout)
        assert summary is not None, process.stdout
        assert int(summary[1]) >= 200
