"""Finds why a script has failed in the end of its output. This module does no I/O.

The local launcher's messages say which rank has failed first, and that rank's output says why. The answer
can quote secrets, so it must stay out of the event log.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from frogzmq.base.text import printable_lines
from frogzmq.fabric.wire import limits
from frogzmq.fleet.local.bar_records import BarExtractor
from frogzmq.fleet.local.screen import plain_text

TAIL_BYTES = 256 << 10  # the end of a job's log that is searched for the cause of a failure
MAX_CHARS = 300
MAX_LINES_AFTER_ERROR = 20  # not counting indented ones; a script that prints more has survived the error

_RANK_FAILURE = re.compile(
    r"frogzmq run: (?:Stopping the job: rank (?P<rank>\d+)|Process \d+(?: \(rank (?P<local_rank>\d+)\))?) "
    r".*?(?:exited with code (?P<code>\w+)|killed by (?P<signal>SIG\w+|signal \d+))"
)
# After the launcher's prefix come torch's own, and the margin of an exception group.
_RANK_OUTPUT = re.compile(r"\[ *(?P<rank>\d+)\] (?:\[rank\d+\]: ?)?(?: +\| )?(?P<text>.*)")
_PROGRESS_BAR = re.compile(r"^.*\[[\d:]+[<,][^\]]*(?:/s|s/)[^\]]*\]")
_NOISE = re.compile(r"\[?[WI]\d{3,4} |wandb: |.*(?::\d+: \w*Warning: |\bWARNING\b|NCCL INFO)")
_FRAME = re.compile(r' +File ".*", line \d+|╰─')  # rich draws a box around the frames
_EXCEPTION = re.compile(r"[A-Za-z_][\w.<>]*(?::|$)")
_ERROR_MESSAGE = re.compile(r"(?:\S.*: )?(?:error|fatal): \D| +what\(\): ", re.IGNORECASE)


def plain_line(line: str) -> str:
    return plain_text(line)[: 2 * MAX_CHARS].rstrip()


def find_cause(tail: bytes) -> str:
    """Return one line, which is empty if the log shows no cause, as for a rank on another machine."""
    text = BarExtractor(keeps_snapshots=False).feed(tail + b"\n").decode(errors="replace")
    lines = [plain_line(line) for line in text.split("\n")]
    failures = (_RANK_FAILURE.match(line) for line in lines if "Restarting it" not in line)
    failure = next(filter(None, failures), None)
    if failure is None:
        return ""
    rank = int(failure["rank"] or failure["local_rank"] or 0)
    return explain_exit(lines, rank, failure["signal"] or failure["code"])


def explain_exit(lines: Iterable[str], rank: int, ending: str) -> str:
    """Return why a rank has failed. ``ending`` is its exit code, or the name of the signal that killed it."""
    output = _output_of(rank, lines)
    cause = _last_error(output)
    if ending == "SIGKILL":
        cause = "Killed by SIGKILL, which often means that the machine ran out of memory."
    elif ending.startswith(("SIG", "signal")):
        cause = f"Killed by {ending}. {cause}"
    elif not cause and ending == "1":  # the text of sys.exit() looks like any other output
        cause = next((f"Last output: {line}" for line in reversed(output) if not line.startswith(" ")), "")
    return limits.clip(" ".join(printable_lines(cause).split()), MAX_CHARS)


def _output_of(rank: int, lines: Iterable[str]) -> list[str]:
    """Return a rank's lines without prefixes, progress bars and warnings."""
    matches = filter(None, map(_RANK_OUTPUT.match, lines))
    output = [_PROGRESS_BAR.sub("", match["text"]) for match in matches if int(match["rank"]) == rank]
    return [line for line in output if line and not _NOISE.match(line)]


def _last_error(output: list[str]) -> str:
    """Return the last exception or error message, unless the script has continued after it."""
    error = ""
    lines_after = 0
    is_in_traceback = False
    is_ignored = False  # whether the traceback is of a destructor, an exit handler or another thread
    for line in output:
        if line.startswith(("Exception ignored", "Exception in thread")):
            is_ignored = True
        elif _FRAME.match(line):
            is_in_traceback = True
        elif is_in_traceback and _EXCEPTION.match(line):
            if not is_ignored:
                error, lines_after = line, 0
            is_in_traceback = is_ignored = False
        elif _ERROR_MESSAGE.match(line):
            error, lines_after = line, 0
        elif error.endswith(":"):
            error = f"{error} {line}"
        elif not line.startswith(" ") and not is_ignored:
            lines_after += 1
    return error if lines_after <= MAX_LINES_AFTER_ERROR else ""
