"""Run the ``frogzmq`` command as ``python -m frogzmq``, which works even if it is not on the PATH."""

from __future__ import annotations

from frogzmq.cli.main import app

if __name__ == "__main__":
    app(prog_name="frogzmq")
