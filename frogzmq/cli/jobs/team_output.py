"""Merges what the processes of a job print alike, so that a terminal shows it once. This module does no I/O.

A line waits until all processes have printed it, or for ``HOLD_S``. It is then labeled with those that
have. No line is dropped, and each process's lines keep their order.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from frogzmq.local_launcher.screen import TQDM_TIMES

HOLD_S = 10.0
MAX_HELD_LINES = 300

_RANK = re.compile(r"\[ *(\d+)\] ")
_TIMINGS = re.compile(
    rf"{TQDM_TIMES}"
    r"|(?:_runtime|_per_second|_preparation_time)': '?[\d.e+-]+"  # in the logs of a Transformers Trainer
    r"|^\W*(?:[\d/-]{8,10}[ T])?\d\d:\d\d:\d\d(?:[.,]\d+)?"  # a timestamp
)
_PROGRESS = re.compile(r" *\d+%\|.*|\d.*")  # what follows a bar's description
_NUMBER = re.compile(r"\d{1,18}")


class Source(NamedTuple):
    """A process of the job. Without a ``rank``, it is the machine's worker or launcher."""

    machine: str
    rank: str


@dataclass(eq=False)
class _Line:
    text: str
    key: str  # the text without timings
    sources: list[Source]
    due_at: float


def _parse(machine: str, text: str) -> tuple[Source, str]:
    match = _RANK.match(text)
    return (Source(machine, match[1]), text[match.end() :]) if match else (Source(machine, ""), text)


class OutputMerger:
    """Receives the lines of the machines' logs, and returns them with labels such as ``[a, b]``.

    Attributes:
        expected: The machines that can print now, for which a line waits.
    """

    def __init__(self) -> None:
        self.expected: set[str] = set()
        self._machines: set[str] = set()  # all that have been expected or have printed
        self._ranks: set[Source] = set()
        self._held: list[_Line] = []

    @property
    def held(self) -> list[str]:
        """The lines that are waiting, as they would be printed now."""
        return [self._label(line.sources) + line.text for line in self._held]

    def add(self, machine: str, text: str, now: float) -> None:
        source, text = _parse(machine, text)
        self._machines |= {machine, *self.expected}
        if source.rank:
            self._ranks.add(source)
        key, held = _TIMINGS.sub("", text), self._held
        shared = [
            index for index, line in enumerate(held) if len(line.sources) > 1 and source in line.sources
        ]
        for index in range(shared[-1] + 1 if shared else 0, len(held)):
            line = held[index]
            if (
                line.key == key
                and source not in line.sources
                and bool(source.rank) == bool(line.sources[0].rank)
            ):
                # What only this process has printed in the meantime came before this line.
                held[index:] = sorted(held[index:], key=lambda each: each.sources != [source])
                line.sources.append(source)
                return
        held.append(_Line(text, key, [source], now + HOLD_S))

    def take(self, now: float) -> list[str]:
        """Return the lines that have finished waiting. An infinite ``now`` returns all."""
        count = max(len(self._held) - MAX_HELD_LINES, 0)
        for index, line in enumerate(self._held):
            if now >= line.due_at or self._is_complete(line.sources):
                count = max(count, index + 1)
        lines, self._held = self._held[:count], self._held[count:]
        return [self._label(line.sources) + line.text for line in lines]

    def merge_bars(self, bars: Mapping[str, Iterable[str]]) -> list[str]:
        """Return one bar for each description among the machines' ``bars``: the most advanced one."""
        kinds: dict[tuple[str, int], dict[Source, str]] = {}
        counts: Counter[tuple[Source, str]] = Counter()  # tells nested bars without a description apart
        for machine in sorted(bars.keys() & self.expected):
            for source, text in (_parse(machine, each) for each in bars[machine]):
                description = _PROGRESS.sub("", text)
                counts[source, description] += 1
                kinds.setdefault((description, counts[source, description]), {})[source] = text
        return [
            self._label(list(texts))
            + max(texts.values(), key=lambda text: list(map(int, _NUMBER.findall(text))))
            for texts in kinds.values()
        ]

    def _is_complete(self, sources: list[Source]) -> bool:
        machines = {source.machine for source in sources}
        return machines.issuperset(self.expected) and self._has_all_ranks(sources)

    def _has_all_ranks(self, sources: list[Source]) -> bool:
        machines = {source.machine for source in sources}
        return not sources[0].rank or all(each in sources for each in self._ranks if each.machine in machines)

    def _label(self, sources: list[Source]) -> str:
        machines = {source.machine for source in sources}
        label = (
            "[all] "
            if len(machines) > 1 and machines == self._machines
            else f"[{', '.join(sorted(machines))}] "
        )
        if not sources[0].rank or (len(sources) > 1 and self._has_all_ranks(sources)):
            return label
        return f"{label}[{', '.join(sorted({source.rank for source in sources}, key=int))}] "
