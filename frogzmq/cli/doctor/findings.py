"""The results of the checks of ``frogzmq doctor``, and how they are printed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple


class Finding(NamedTuple):
    """The result of one check. ``fix`` is advice for the user, or empty if there is none."""

    state: Literal["ok", "note", "bad"]
    message: str
    fix: str = ""


def print_findings(findings: Iterable[Finding]) -> bool:
    """Print each finding as soon as it is known, and return whether any was bad."""
    bad = False
    for finding in findings:
        bad |= finding.state == "bad"
        print({"ok": "ok   ", "note": "note ", "bad": "BAD  "}[finding.state] + finding.message, flush=True)
        if finding.fix:
            print("     -> " + finding.fix.replace("\n", "\n        "))
    return bad
