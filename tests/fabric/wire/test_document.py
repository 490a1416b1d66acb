"""The protocol reference matches the code."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from frogzmq.fabric.wire import frames, limits, local

ROOT = Path(__file__).resolve().parents[3]
_spec = importlib.util.spec_from_file_location("wiredoc", ROOT / "tools" / "generate" / "wiredoc.py")
assert _spec is not None and _spec.loader is not None  # noqa: PT018
wiredoc = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(wiredoc)


def test_protocol_reference_is_up_to_date() -> None:
    assert (ROOT / "docs" / "development" / "protocol.md").read_text() == wiredoc.document(), (
        "run python tools/generate/wiredoc.py"
    )


def test_protocol_reference_lists_every_message_kind_and_limit() -> None:
    text = wiredoc.document()
    kinds = [(cls.KIND, cls.__name__) for cls in frames.CONTROL]
    kinds += [(kind, cls.__name__) for kind, cls in local.DATAGRAMS.items()]
    for kind, name in kinds:
        assert f"### {kind} {name}" in text
    for name in vars(limits):
        assert not name.isupper() or f"| `{name}` | {getattr(limits, name):,} |" in text
