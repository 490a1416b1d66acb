"""The result of a check of a machine, as ``frogzmq doctor`` and ``frogzmq add`` report it."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Finding(NamedTuple):
    """The result of one check. ``fix`` is advice for the user, or empty if there is none."""

    state: Literal["ok", "note", "bad"]
    message: str
    fix: str = ""

    @property
    def text(self) -> str:
        """The message and the advice as one paragraph."""
        return f"{self.message} {self.fix}".rstrip()

    def render(self) -> str:
        """Return the lines that ``frogzmq doctor`` prints."""
        line = {"ok": "ok   ", "note": "note ", "bad": "BAD  "}[self.state] + self.message
        if not self.fix:
            return line
        return f"{line}\n     -> " + self.fix.replace("\n", "\n        ")
