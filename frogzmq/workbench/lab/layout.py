"""Layout files: hosts with their lines, the paths between them, and the least time that bytes take there.

Its keys are the fields of the models below; ``peers/labs`` has examples.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from frogzmq.config import (
    Rate,
    as_bytes,
    as_seconds,
    as_settings,
    as_share,
    as_word,
    environment,
    read_settings,
)
from frogzmq.errors import ConfigError
from frogzmq.files import find

MTU = 1500
MAX_HOSTS = 32
"""As many as the emulator takes."""
MAX_NETWORKS = 4
"""Beside the one that all hosts are on; each takes an emulator of its own."""


def _as_queue(value: object) -> object:
    """A time as seconds (a float), else bytes (an integer)."""
    try:
        return as_seconds(value)
    except ValueError:
        return as_bytes(value)


def _seconds(value: float) -> str:
    return f"{value:.9f}s"


Seconds = Annotated[float, BeforeValidator(as_seconds), Field(ge=0, le=10)]
Proportion = Annotated[float, BeforeValidator(as_share), Field(ge=0, le=1)]
Name = Annotated[str, BeforeValidator(as_word), Field(pattern=r"^[a-z0-9][a-z0-9-]{0,31}$")]
Congestion = Literal["bbr", "cubic"]
Queue = Annotated[int | float, BeforeValidator(_as_queue), Field(gt=0, le=1 << 30)]


class _Part(BaseModel):
    """The texts below keys are what docs/SETTINGS.md says of them."""

    model_config = ConfigDict(frozen=True, extra="forbid")


class Host(_Part):
    """One machine and its line."""

    name: Name
    """By which paths, networks and commands call it."""
    site: Name | None = None
    """Machines of one site may be named together in paths; left out, a host is its own site."""
    up: Rate
    """What its line takes."""
    down: Rate
    """What its line brings."""
    queue: Queue = 0.1
    """Most that waits in front of each direction of the line: bytes, or their time at its rate."""

    def queue_bytes(self, rate: float) -> int:
        """The bound in bytes for a direction of ``rate`` bits per second; at least two packets."""
        bound = self.queue if isinstance(self.queue, int) else int(self.queue * rate / 8)
        return max(bound, 2 * MTU)


class PathRule(_Part):
    """What holds between two hosts or sites. Later rules overrule earlier ones."""

    between: tuple[Name, Name] | None = None
    """Two hosts or sites; the rule holds in both directions."""
    source: Annotated[Name | None, Field(alias="from")] = None
    """Instead of ``between``, with ``to``: the rule holds in this direction only."""
    to: Name | None = None
    """See ``from``."""
    delay: Seconds | None = None
    """One way; left out, here and below: what holds without the rule."""
    jitter: Seconds | None = None
    """Up to this much more, never out of order."""
    loss: Proportion | None = None
    """Of packets."""

    @model_validator(mode="after")
    def _one_way_of_naming(self) -> PathRule:
        if (self.between is None) == (self.source is None and self.to is None):
            raise ValueError("a path needs either 'between' (both directions), or 'from' and 'to'")
        if (self.source is None) != (self.to is None):
            raise ValueError("'from' and 'to' go together")
        return self

    @property
    def ends(self) -> list[tuple[str, str]]:
        """(from, to) of each direction that the rule is about."""
        if self.between is not None:
            return [self.between, self.between[::-1]]
        assert self.source is not None
        assert self.to is not None
        return [(self.source, self.to)]


@dataclass(frozen=True)
class Way:
    """One direction between two hosts: seconds, seconds, share of packets."""

    delay: float
    jitter: float = 0.0
    loss: float = 0.0


class Network(_Part):
    """One more network that some or all hosts are on, such as a VPN beside their LAN."""

    name: Name
    """No host has the same."""
    hosts: list[Name] | None = None
    """Who is on it; left out: all."""
    up: Rate
    """What the line of each host takes there."""
    down: Rate
    """What it brings."""
    queue: Queue = 0.1
    """As that of a host."""
    delay: Seconds = 1e-3
    """One way, between any two."""
    jitter: Seconds = 0.0
    """Up to this much more, never out of order."""
    loss: Proportion = 0.0
    """Of packets."""
    mtu: Annotated[int, Field(ge=576, le=MTU)] = MTU
    """Most bytes in a packet."""


class Layout(_Part):
    """A layout file."""

    about: str = ""
    """One line for ``frogzmq lab``."""
    hosts: Annotated[list[Host], Field(min_length=2, max_length=MAX_HOSTS)]
    """The machines."""
    paths: list[PathRule] = []
    """What lies between them, where it is not as below."""
    delay: Seconds = 1e-3
    """One way, between hosts that no path names."""
    jitter: Seconds = 0.0
    """The same: up to this much more, never out of order."""
    loss: Proportion = 0.0
    """The same: of packets."""
    networks: Annotated[list[Network], Field(max_length=MAX_NETWORKS)] = []
    """More networks beside the one that all hosts are on."""
    master: Name | None = None
    """The network at whose addresses jobs meet; left out: the one that all hosts are on."""
    congestion: Congestion = "bbr"
    """How TCP of all hosts finds its rate."""

    @model_validator(mode="after")
    def _names_fit(self) -> Layout:
        names = [host.name for host in self.hosts]
        twice = {name for name in names if names.count(name) > 1}
        if twice:
            raise ValueError(f"two hosts are called {min(twice)!r}")
        known = {*names, *(host.site for host in self.hosts if host.site)}
        for rule in self.paths:
            for end in rule.ends[0]:
                if end not in known:
                    raise ValueError(f"a path names {end!r}; known: {', '.join(sorted(known))}")
        return self

    @model_validator(mode="after")
    def _networks_fit(self) -> Layout:
        known = {host.name for host in self.hosts}
        names: set[str] = set()
        for network in self.networks:
            if network.name in known | names:
                raise ValueError(f"two hosts or networks are called {network.name!r}")
            names.add(network.name)
            members = set(network.hosts or known)
            if members - known:
                missing = min(members - known)
                raise ValueError(
                    f"network {network.name!r} names {missing!r}; known: {', '.join(sorted(known))}"
                )
            if len(members) < 2:
                raise ValueError(f"network {network.name!r} needs two hosts at least")
        if self.master is not None and self.master not in names:
            raise ValueError(f"master names {self.master!r}; networks: {', '.join(sorted(names)) or 'none'}")
        if self.master is not None and not self.on(self.master)[0]:
            raise ValueError(f"master: {self.hosts[0].name} hosts jobs and is not on {self.master!r}")
        return self

    def on(self, network: str) -> list[bool]:
        """Which hosts are on a network of that name."""
        members = next(each.hosts for each in self.networks if each.name == network)
        return [members is None or host.name in members for host in self.hosts]

    def links(self, network: str) -> Layout:
        """The lines and paths of one of the other networks, as a layout of the same hosts."""
        its = next(each for each in self.networks if each.name == network)
        line = {"up": its.up, "down": its.down, "queue": its.queue}
        return Layout.model_construct(
            hosts=[host.model_copy(update=line) for host in self.hosts],
            delay=its.delay,
            jitter=its.jitter,
            loss=its.loss,
        )

    def changed(self, what: str, changes: Mapping[str, str]) -> Layout:
        """The same with other values for a host, a network, or what ``"a:b"`` (both ways) or ``"a>b"`` joins.

        Values are written as in a file. ``ConfigError`` says which is wrong.
        """
        data = self.written()
        if ":" in what or ">" in what:
            first, _, second = what.partition(">" if ">" in what else ":")
            ends = {"from": first, "to": second} if ">" in what else {"between": [first, second]}
            data["paths"].append({**ends, **changes})
        elif what.lower() in (names := [network.name for network in self.networks]):
            data["networks"][names.index(what.lower())].update(changes)
        else:
            data["hosts"][self.number(what)].update(changes)
        return as_settings(what, data, Layout)

    def written(self) -> dict[str, Any]:
        """As a file would say it."""
        data = self.model_dump(by_alias=True, exclude_none=True)
        for line in (*data["hosts"], *data["networks"]):
            line |= {key: f"{line[key]:.6f}bit" for key in ("up", "down")}
            line["queue"] = line["queue"] if isinstance(line["queue"], int) else _seconds(line["queue"])
        for way in (data, *data["paths"], *data["networks"]):
            way |= {key: _seconds(way[key]) for key in ("delay", "jitter") if key in way}
            way |= {key: f"{way[key] * 100:.9f}%" for key in ("loss",) if key in way}
        return data

    def path(self, source: int, to: int) -> Way:
        """What holds from one host (by number) to another."""
        delay = self.delay
        jitter = self.jitter
        loss = self.loss
        here, there = ({self.hosts[i].name, self.hosts[i].site} for i in (source, to))
        for rule in self.paths:
            if any(first in here and second in there for first, second in rule.ends):
                delay = delay if rule.delay is None else rule.delay
                jitter = jitter if rule.jitter is None else rule.jitter
                loss = loss if rule.loss is None else rule.loss
        return Way(delay, jitter, loss)

    def number(self, name: str) -> int:
        """Which host has that name. ``ConfigError`` where none has."""
        names = [host.name for host in self.hosts]
        if name.lower() not in names:
            raise ConfigError(f"no host is called {name!r}; the layout has {', '.join(names)}")
        return names.index(name.lower())

    def rtt_s(self) -> float:
        """The longest round trip between two hosts, without queues."""
        hosts = range(len(self.hosts))
        return max(self.path(i, j).delay + self.path(j, i).delay for i in hosts for j in hosts if i != j)

    def floor_s(self, nbytes: int) -> float:
        """The least time of an all_reduce of ``nbytes``: see ``floors``."""
        return max(self.floors(nbytes))

    def together_s(self, nbytes: int) -> float:
        """The least time that all lines together need for an all_reduce.

        Each byte of the result takes 2 (N - 1) hand-overs between N hosts: as many as for everyone to hear
        everyone's news by one-way messages (Hajnal, Milner and Szemerédi 1972; for all_reduce, Patarasuk and
        Yuan 2009). Where lines are alike this is above ``floor_s``, which one thin line decides.
        """
        moves = 2 * (len(self.hosts) - 1) * nbytes * 8
        lines = (sum(host.up for host in self.hosts), sum(host.down for host in self.hosts))
        return moves / min(lines)

    def floors(self, nbytes: int) -> list[float]:
        """For each host, seconds that no system can beat that sends the bytes as they are.

        A host hands its contribution over once and takes the result once, in both directions at the same
        time: ``nbytes`` at the slower of its two rates. The last byte of either is on its way for as long as
        the nearest other host is away.
        """
        hosts = range(len(self.hosts))
        out = []
        for i, host in enumerate(self.hosts):
            nearest = min(min(self.path(i, j).delay, self.path(j, i).delay) for j in hosts if j != i)
            out.append(nbytes * 8 / min(host.up, host.down) + nearest)
        return out


def load_layout(where: str | Path) -> Layout:
    """A layout by its file, or by its name in ``peers/labs``; ``ConfigError`` says what is wrong where."""
    return read_settings(find(where, folders(), "layout", environment()), Layout)


def folders() -> list[Path]:
    """Where layouts are looked for: below the working directory, in the source tree, in the package."""
    here = Path(__file__).resolve()
    return [Path("peers/labs"), here.parents[3] / "peers" / "labs", here.with_name("layouts")]


def known_layouts() -> dict[str, Path]:
    """Name -> file of every layout that can be called by its name."""
    found: dict[str, Path] = {}
    for folder in folders():
        for path in sorted(folder.glob("*.toml")):
            found.setdefault(path.stem, path)
    return found
