"""The event stream reference matches ``frogzmq.fabric.wire.published``, and its example runs."""

from __future__ import annotations

import importlib.util
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers.processes import Fleet

from frogzmq.base.platform import PORTABLE
from frogzmq.fabric.wire import published

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "reference" / "events.md"
_spec = importlib.util.spec_from_file_location("wiredoc", ROOT / "tools" / "generate" / "wiredoc.py")
assert _spec is not None
assert _spec.loader is not None
wiredoc = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(wiredoc)


def tables() -> str:
    """Return the part of the page that is generated from the models."""
    docs = wiredoc.docs_of(inspect.getsource(published))
    lines = []
    for topic, model in published.TOPICS.items():
        lines += [f"### `{topic}`", "", inspect.cleandoc(model.__doc__ or ""), ""]
        topic_fields = [name for name in model.model_fields if name not in published.Published.model_fields]
        rows = [(f"`{name}`", docs[f"{model.__name__}.{name}"]) for name in topic_fields]
        lines += wiredoc.table(("Field", "Meaning"), *rows)
    return "\n".join(lines)


def test_events_reference_lists_every_topic_and_field(rewrite: bool) -> None:
    prose, heading, _ = PAGE.read_text().partition("## Topics\n\n")
    text = prose + heading + tables()
    if rewrite:
        PAGE.write_text(text)
    assert PAGE.read_text() == text, "run pytest tests/fabric/wire/test_published.py --rewrite"


@pytest.mark.integration
def test_documented_example_prints_events(tmp_path: Path) -> None:
    example, portable_connect = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert len(example.splitlines()) <= 10
    with Fleet(tmp_path) as fleet:
        peer = fleet.start()
        if PORTABLE:
            connect = portable_connect.replace("{runtime_dir}", str(peer.runtime_dir))
            example = re.sub(r"socket\.connect.*\n", connect, example)
        path = str(peer.runtime_dir / "pub.sock")
        (tmp_path / "example.py").write_text(example.replace("/run/user/1000/frogzmq/pub.sock", path))
        with subprocess.Popen(
            [sys.executable, "-u", tmp_path / "example.py"], stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            topics = [process.stdout.readline().split()[0] for _ in range(8)]
            process.kill()
    assert {"member", "counters"} <= set(topics)
