"""Scenario files for ``frogzmq sim``: how many peers, what lies between them, what happens, what is expected.

``peers/scenarios`` has those that come with frogzmq; docs/SETTINGS.md lists the keys, from the models below.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from frogzmq.config import Rate, as_seconds, as_share, as_word, environment, read_settings
from frogzmq.files import find

MAX_PEERS = 20_000


Seconds = Annotated[float, BeforeValidator(as_seconds), Field(ge=0, le=86_400)]
Proportion = Annotated[float, BeforeValidator(as_share), Field(ge=0, le=1)]
Count = Annotated[int, Field(ge=1, le=MAX_PEERS)]


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Links(_Part):
    """What lies between any two peers."""

    delay: Seconds = 0.0002
    """One way, between any two."""
    across: Seconds = 0.0
    """Peers lie on a disc; this much more from one edge to the other."""
    jitter: Seconds = 0.0
    """Up to this much more."""
    rate: Rate = 1e9
    """Bits per second that a peer's own line takes."""
    loss: Proportion = 0.0
    """Of messages, each way."""
    duplicate: Proportion = 0.0
    """Of messages: they arrive twice."""


class Happening(_Part):
    """Something that happens to peers chosen at random."""

    at: Seconds
    """When, from the begin."""
    do: Annotated[
        Literal["crash", "restart", "leave", "join", "cut", "heal", "announce"], BeforeValidator(as_word)
    ]
    """What happens to them; ``announce``: they say anew that they live, which is news to everybody."""
    peers: Count = 1
    """How many. ``cut``: these on one side, the others on the other; ``parts`` cuts into more."""
    parts: Annotated[int, Field(ge=2, le=1000)] = 2
    """``cut``: how many."""
    closes: bool = False
    """``crash``: the process dies and its connections close; otherwise the whole machine falls silent."""
    again: Seconds = 0.0
    """And every so often from then on."""
    times: Annotated[int, Field(ge=1, le=100_000)] = 1
    """How often in all."""


class Scenario(_Part):
    """One file."""

    about: Annotated[str, Field(max_length=200)]
    """One line for ``frogzmq sim``."""
    peers: Count
    """How many there are."""
    lasts: Seconds
    """When it ends, on the simulator's clock."""
    seed: str = "1"
    """Chance is drawn from it: the same seed gives the same run."""
    start: Annotated[Literal["known", "strangers"], BeforeValidator(as_word)] = "known"
    """``known``: everyone knows everyone already. ``strangers``: each knows three others' addresses."""
    links: Links = Links()
    """What lies between them."""
    events: Annotated[list[Happening], Field(max_length=100)] = []
    """What happens."""
    expect: dict[str, float] = {}
    """Measures of the report, each with the most that it may be; above it, the command ends with code 1."""

    def sized(self, peers: int) -> Scenario:
        """The same with another number of peers.

        Cuts divide them as before. As many machines come and go, but no larger a part of all than before.
        """
        events = []
        for event in self.events:
            part = max(1, round(event.peers * peers / self.peers))
            many = part if event.do == "cut" and event.peers > 1 else min(event.peers, part)
            events.append(event.model_copy(update={"peers": many}))
        return self.model_copy(update={"peers": peers, "events": events})


def shipped() -> Path:
    packed = Path(__file__).with_name("scenarios")
    return packed if packed.is_dir() else Path(__file__).resolve().parents[3] / "peers" / "scenarios"


def read(name: str) -> Scenario:
    """Read a scenario; ``ConfigError`` names the file and the key that is wrong."""
    return read_settings(find(name, [shipped()], "scenario", environment()), Scenario)
