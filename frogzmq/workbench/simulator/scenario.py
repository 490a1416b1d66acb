"""The scenario file format for ``frogzmq sim``: the number of peers, their links, events and expectations.

The built-in scenarios are in ``peers/scenarios``. ``peers/README.md`` has an example with every key.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from frogzmq.base.files import find_toml
from frogzmq.fabric.config import Rate, as_fraction, as_lowercase, as_seconds, environment, read_settings

MAX_PEERS = 20_000


Seconds = Annotated[float, BeforeValidator(as_seconds), Field(ge=0, le=86_400)]
Proportion = Annotated[float, BeforeValidator(as_fraction), Field(ge=0, le=1)]
Count = Annotated[int, Field(ge=1, le=MAX_PEERS)]


class _ScenarioModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Links(_ScenarioModel):
    """The network conditions between any two peers."""

    delay: Seconds = 0.0002
    """The minimum one-way delay between any two peers."""
    across: Seconds = 0.0
    """Adds a delay that depends on distance. Peers are placed at random on a disk, and this is the extra
    one-way delay across its diameter."""
    jitter: Seconds = 0.0
    """The maximum random extra delay per message."""
    rate: Rate = 1e9
    """Each peer's upload bandwidth."""
    loss: Proportion = 0.0
    """The fraction of messages lost, in each direction."""
    duplicate: Proportion = 0.0
    """The fraction of messages delivered twice."""


class Event(_ScenarioModel):
    """An event that affects randomly chosen peers."""

    at: Seconds
    """When the event occurs, measured from the start of the simulation."""
    do: Annotated[
        Literal["crash", "restart", "leave", "join", "cut", "heal", "announce"], BeforeValidator(as_lowercase)
    ]
    """The type of event. ``crash`` stops peers without notice, and ``leave`` stops them gracefully.
    ``restart`` starts stopped peers again, and ``join`` adds new ones. ``cut`` partitions the network, and
    ``heal`` ends the partition. ``announce`` makes peers publish an update, to measure how fast it
    spreads."""
    peers: Count = 1
    """The number of peers affected. For ``cut`` into two parts, the number of peers on one side."""
    parts: Annotated[int, Field(ge=2, le=1000)] = 2
    """For ``cut``, the number of partitions. With more than two, the peers are divided evenly."""
    closes: bool = False
    """For ``crash``, whether only the process dies, so that its connections close. Otherwise, the whole
    machine stops responding."""
    again: Seconds = 0.0
    """The interval between occurrences, if ``times`` is greater than 1."""
    times: Annotated[int, Field(ge=1, le=100_000)] = 1
    """The total number of occurrences."""


class Scenario(_ScenarioModel):
    """The contents of a scenario file."""

    about: Annotated[str, Field(max_length=200)]
    """A one-line description, shown by ``frogzmq sim``."""
    peers: Count
    """The initial number of peers."""
    lasts: Seconds
    """The duration of the simulation, in virtual time."""
    seed: str = "1"
    """The random seed. The same seed reproduces the same run."""
    start: Annotated[Literal["known", "strangers"], BeforeValidator(as_lowercase)] = "known"
    """The initial membership. With ``known``, every peer already knows all others. With ``strangers``, each
    peer knows only the addresses of up to three others."""
    links: Links = Links()
    """The network conditions between the peers."""
    events: Annotated[list[Event], Field(max_length=100)] = []
    """The events to simulate, such as crashes and network partitions."""
    expect: dict[str, float] = {}
    """Upper bounds on metrics, using the names that ``--json`` prints under ``measures``. The command exits
    with code 1 if a bound is exceeded."""

    def with_peers(self, peers: int) -> Scenario:
        """Return a copy of the scenario with a different number of peers.

        A partition keeps its proportions, unless it isolates a single peer. Any other event affects the same
        number of peers as before, but never a larger fraction of them.
        """
        events = []
        for event in self.events:
            scaled = max(1, round(event.peers * peers / self.peers))
            affected = scaled if event.do == "cut" and event.peers > 1 else min(event.peers, scaled)
            events.append(event.model_copy(update={"peers": affected}))
        return self.model_copy(update={"peers": peers, "events": events})


def builtin_directory() -> Path:
    """Return the directory of the built-in scenarios, in the installed package or else the source tree."""
    packaged = Path(__file__).with_name("scenarios")
    return packaged if packaged.is_dir() else Path(__file__).resolve().parents[3] / "peers" / "scenarios"


def load_scenario(name: str) -> Scenario:
    """Load a scenario by file path or built-in name. Raises ``ConfigError`` if it is missing or invalid."""
    return read_settings(find_toml(name, [builtin_directory()], "scenario", environment()), Scenario)
