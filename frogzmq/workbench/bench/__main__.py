"""Entry point for ``python -m frogzmq.workbench.bench``."""

from __future__ import annotations

from frogzmq.workbench.bench.main import app

app()
