"""Regenerate the golden vectors of the wire tests: ``python tools/generate/wirevectors.py``.

Run this after raising ``PROTOCOL``, or after renaming a message class, because the
files are named after the classes. It changes an existing vector only if the protocol version is higher.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from support.wire.wire_samples import VECTORS, vectors

from frogzmq.fabric.wire.messages import PROTOCOL


def main() -> None:
    """Write one file per message kind and delete the files of kinds that no longer exist."""
    expected = vectors()
    stored = {path.name: path.read_bytes() for path in VECTORS.glob("*.bin")}
    changed = [name for name, data in expected.items() if stored.get(name, data) != data]
    stored_protocol = next(data[2] for name, data in stored.items() if name.startswith("peer-"))
    if changed and stored_protocol >= PROTOCOL:
        sys.exit(
            f"These vectors would change, but PROTOCOL is not above {stored_protocol}: {', '.join(changed)}. "
            "Raise it in frogzmq/fabric/wire/messages/__init__.py. "
            "If only a sample has changed, delete its vector first."
        )
    for path in VECTORS.glob("*.bin"):
        if path.name not in expected:
            path.unlink()
    for name, data in expected.items():
        (VECTORS / name).write_bytes(data)
    print(f"Wrote {len(expected)} vectors to {VECTORS}.")


if __name__ == "__main__":
    main()
