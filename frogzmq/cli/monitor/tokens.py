"""The tokens that protect the dashboard and ``/metrics`` from the other users of a machine or network."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from frogzmq.base.files import explain_os_errors, locked_directory, write_atomic
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.config import DASHBOARD_TOKEN_VARIABLE, environment, state_dir

METRICS_TOKEN_FILE = "metrics-token"
TOKEN_BYTES = 24
LOCK_TIMEOUT_S = 10.0


class Tokens(NamedTuple):
    page: str
    metrics: str | None  # None if anyone may read them

    @classmethod
    def create(cls, runtime: Path, *, public_metrics: bool) -> Tokens:
        # There is no option for this token, because other users can read a command line.
        page = environment().get(DASHBOARD_TOKEN_VARIABLE) or secrets.token_hex(TOKEN_BYTES)
        return cls(page, None if public_metrics else metrics_token(runtime))


def metrics_token(runtime: Path) -> str:
    """Return the lasting token of ``/metrics``, which is created on first use. Raises ``FrogError``."""
    path = state_dir(runtime) / METRICS_TOKEN_FILE
    with (
        locked_directory(path.parent, "token of /metrics", LOCK_TIMEOUT_S, DeadlineExceeded),
        explain_os_errors(f"Cannot read {path}", path),
    ):
        token = path.read_text("utf-8-sig", "replace").strip() if path.exists() else ""
        if not token:
            token = secrets.token_hex(TOKEN_BYTES)
            write_atomic(path, token, "token of /metrics", private=True)
    return token


def has_token(authorization: str, token: str) -> bool:
    """Return whether an ``Authorization`` header has the token, which the page encodes as in an address."""
    scheme, _, offered = authorization.partition(" ")
    return scheme.lower() == "bearer" and secrets.compare_digest(unquote(offered).encode(), token.encode())
