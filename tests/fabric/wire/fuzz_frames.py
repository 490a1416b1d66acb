"""Fuzz the decoders: ``python tests/fabric/wire/fuzz_frames.py --seconds 60 [--seed N]``.

The fuzzer checks that any input either decodes to a message or raises ``WireError``, and that a decoded
message round-trips through the encoder. If atheris is installed, fuzzing is coverage-guided. Otherwise the
golden vectors are mutated at random, and the seed is printed.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

if __name__ == "__main__":
    ROOT = Path(__file__).resolve().parents[3]
    sys.path[:0] = [str(ROOT), str(ROOT / "tests")]
    if "--corpus" in sys.argv:
        import atheris

        with atheris.instrument_imports(include=["frogzmq"]):
            importlib.import_module("frogzmq.fabric.wire.local")

from support.wire.wire_samples import VECTORS, decode_datagram, encode_datagrams

from frogzmq.errors import WireError
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.messages.base import Packed

LOCAL = 0
PEER = 1
SPLIT = 2
"""The first byte of an input selects its form: a datagram, one frame, or two frames.

For two frames, the next two bytes hold the length of the first frame.
"""
TOKENS = (
    b"null",
    b"-1",
    b"1e999",
    b"NaN",
    b"[[[[",
    b"{}",
    b'"\\ud800"',
    b"9" * 400,
    b"\xff" * 8,
    b"FZ\x01\x20",
)


def check(data: bytes) -> bool:
    """Decode one input and return whether it is a valid message. Any exception that escapes is a bug."""
    if not data:
        return False
    mode = data[0] % 3
    body = data[1:]
    try:
        if mode == LOCAL:
            return _check_datagram(body)
        first_length = int.from_bytes(body[:2], "little") if mode == SPLIT else 0
        parts = [body[2 : 2 + first_length], body[2 + first_length :]] if mode == SPLIT else [body]
        message = frames.decode(parts)
    except WireError:
        return False
    if isinstance(message, frames.ChunkFrame):
        assert frames.encode_chunk(message.header) == parts[0]
        assert message.payload == parts[1]
    else:
        assert frames.decode([frames.encode(message)]) == message
    return True


def _check_datagram(body: bytes) -> bool:
    message = decode_datagram(body)
    if message is None:  # a fragment
        return False
    encoded = encode_datagrams(message)
    if isinstance(message, Packed):
        assert decode_datagram(encoded[0]) == message
    return True


def corpus() -> list[bytes]:
    """Return the golden vectors as fuzz inputs."""
    inputs = []
    for path in sorted(VECTORS.glob("*.bin")):
        data = path.read_bytes()
        if path.name == "peer-chunk.bin":
            inputs.append(bytes([SPLIT]) + frames.CHUNK_HEADER_BYTES.to_bytes(2, "little") + data)
        else:
            inputs.append(bytes([PEER if path.name.startswith("peer-") else LOCAL]) + data)
    return inputs


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Return ``data`` with one to four random edits after its first byte."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        at = rng.randint(1, len(changed))
        match rng.randrange(6):
            case 0 if at < len(changed):
                changed[at] ^= 1 << rng.randrange(8)
            case 1 if at < len(changed):
                changed[at] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
            case 2:
                del changed[at : at + rng.randint(1, 16)]
            case 3:
                changed[at:at] = rng.randbytes(rng.randint(1, 16))
            case 4:
                changed[at:at] = rng.choice(TOKENS)
            case _:
                end = at + rng.randint(1, 32)
                changed[at:at] = changed[at:end]
    return bytes(changed)


def run(seconds: float, seed: int) -> tuple[int, int]:
    """Fuzz for ``seconds``, and return the number of inputs tried and the number that were valid."""
    rng = random.Random(seed)
    seeds = corpus()
    tried = accepted = 0
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for _ in range(200):
            data = mutate(rng.choice(seeds), rng)
            try:
                accepted += check(data)
            except Exception:
                print(f"seed {seed}, input {tried}: {data!r}", file=sys.stderr)
                raise
            tried += 1
    return tried, accepted


def run_atheris(corpus_dir: str, seconds: float, seed: int) -> None:
    """Run libFuzzer, which exits the process when it finishes."""
    import atheris

    options = [sys.argv[0], f"-max_total_time={max(1, int(seconds))}", f"-seed={seed}", "-max_len=4096"]
    atheris.Setup([*options, corpus_dir], lambda data: check(data) and None)
    atheris.Fuzz()


def run_coverage_guided(seconds: float, seed: int) -> int:
    """Run this script under atheris with the golden vectors as its corpus, and return the exit status."""
    with tempfile.TemporaryDirectory(prefix="frogzmq-fuzz-") as directory:
        for number, data in enumerate(corpus()):
            (Path(directory) / str(number)).write_bytes(data)
        command = [sys.executable, __file__, "--seconds", str(seconds), "--seed", str(seed)]
        return subprocess.run([*command, "--corpus", directory], check=False).returncode


def main() -> None:
    """Parse the command line and run the fuzzer."""
    parser = argparse.ArgumentParser(description="Fuzz the wire decoders.")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 31))
    parser.add_argument("--corpus", help="corpus directory (used internally to run under atheris)")
    options = parser.parse_args()
    if options.corpus:
        run_atheris(options.corpus, options.seconds, options.seed)
    elif importlib.util.find_spec("atheris"):
        sys.exit(run_coverage_guided(options.seconds, options.seed))
    tried, accepted = run(options.seconds, options.seed)
    print(f"Seed {options.seed}: tried {tried} inputs, {accepted} were valid messages. No failures.")


if __name__ == "__main__":
    main()
