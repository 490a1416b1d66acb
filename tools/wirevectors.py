"""Regenerate the golden vectors of the wire tests: ``python tools/wirevectors.py``.

Run this only after renaming a message class, because the files are named after the classes, or after a
deliberate protocol change, which also requires increasing ``frogzmq.wire.messages.PROTOCOL``.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from support.wire_samples import VECTORS, vectors


def main() -> None:
    """Write one file per message kind and delete the files of kinds that no longer exist."""
    VECTORS.mkdir(exist_ok=True)
    expected = vectors()
    for path in VECTORS.glob("*.bin"):
        if path.name not in expected:
            path.unlink()
    for name, data in expected.items():
        (VECTORS / name).write_bytes(data)
    print(f"Wrote {len(expected)} vectors to {VECTORS}.")


if __name__ == "__main__":
    main()
