"""The layout file format, and lower bounds on the time of an all_reduce in a layout.

A layout describes machines, their links, and the paths between them. The keys of a layout file are the fields
of the models below. See ``peers/labs`` for examples.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from frogzmq.base.files import find_toml
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import (
    Rate,
    as_bytes,
    as_fraction,
    as_lowercase,
    as_seconds,
    as_settings,
    environment,
    read_settings,
)

MTU = 1500
MAX_HOSTS = 32
"""Must match ``MAX_HOSTS`` in ``emulator.c``."""
MAX_NETWORKS = 4
"""The limit on networks in addition to the primary one. Each network runs a separate emulator."""


def _as_queue(value: object) -> object:
    """Parse a queue size as a size (an int, in bytes) or else as a duration (a float, in seconds)."""
    for parse in (as_bytes, as_seconds):  # in this order, 1M is not a minute
        with suppress(ValueError):
            return parse(value)
    raise ValueError("a duration such as '100ms', a number of bytes, or a size such as '256KiB'")


def _format_seconds(value: float) -> str:
    return f"{value:.9f}s"


Seconds = Annotated[float, BeforeValidator(as_seconds), Field(ge=0, le=10)]
Proportion = Annotated[float, BeforeValidator(as_fraction), Field(ge=0, le=1)]
Name = Annotated[str, BeforeValidator(as_lowercase), Field(pattern=r"^[a-z0-9][a-z0-9-]{0,31}$")]
Congestion = Literal["bbr", "cubic"]
Queue = Annotated[int | float, BeforeValidator(_as_queue), Field(gt=0, le=1 << 30)]


class _LayoutModel(BaseModel):
    """Base class of the layout models. peers/README.md has an example with every key."""

    model_config = ConfigDict(frozen=True, extra="forbid")


class Link(_LayoutModel):
    """The settings that a machine, a shared uplink and an additional network have in common."""

    name: Name
    """Its name in ``paths``, ``hosts`` and commands. Machines, uplinks and networks need different names."""
    up: Rate
    """Upload bandwidth."""
    down: Rate
    """Download bandwidth."""
    queue: Queue = 0.1
    """The queue size for each direction of the link, in bytes or as the time to drain it at full bandwidth.
    Packets that do not fit are dropped."""


class Host(Link):
    """One machine and its link to the network."""

    site: Name | None = None
    """A name for a group of machines, so that one path can apply to all of them. Defaults to no group."""


class SharedUplink(Link):
    """A link that some machines share to reach all others, such as a building's internet connection."""

    hosts: Annotated[list[Name], Field(min_length=1)]
    """The names of the machines behind it. A machine can be behind only one uplink."""


class PathRule(_LayoutModel):
    """The delay, jitter and loss between two machines or sites. Later rules override earlier ones."""

    between: tuple[Name, Name] | None = None
    """The names of two machines or sites. The rule applies in both directions."""
    source: Annotated[Name | None, Field(alias="from")] = None
    """The sending machine or site of a one-way rule. Use it with ``to``, instead of ``between``."""
    to: Name | None = None
    """The receiving machine or site of a one-way rule. Use it with ``from``."""
    delay: Seconds | None = None
    """One-way delay. If omitted, the value from an earlier rule or from the layout applies."""
    jitter: Seconds | None = None
    """The maximum random extra delay per packet. Packets are never reordered. If omitted, the value from an
    earlier rule or from the layout applies."""
    loss: Proportion | None = None
    """The fraction of packets lost at random. If omitted, the value from an earlier rule or from the layout
    applies."""

    @model_validator(mode="after")
    def _check_endpoints(self) -> PathRule:
        if (self.between is None) == (self.source is None and self.to is None):
            raise ValueError("A path needs either 'between' (both directions) or 'from' and 'to' (one way).")
        if (self.source is None) != (self.to is None):
            raise ValueError("'from' and 'to' must be used together.")
        return self

    @property
    def directions(self) -> list[tuple[str, str]]:
        """The (source, target) names of each direction that the rule applies to."""
        if self.between is not None:
            return [self.between, self.between[::-1]]
        assert self.source is not None
        assert self.to is not None
        return [(self.source, self.to)]


@dataclass(frozen=True)
class PathConditions:
    """One direction of a path. ``delay`` and ``jitter`` are in seconds, and ``loss`` is a fraction."""

    delay: float
    jitter: float = 0.0
    loss: float = 0.0


class Network(Link):
    """An additional network, such as a VPN next to a LAN. Each of its machines has a link of this kind."""

    hosts: list[Name] | None = None
    """The names of the machines on this network. Defaults to all machines."""
    delay: Seconds = 1e-3
    """One-way delay between any two machines."""
    jitter: Seconds = 0.0
    """The maximum random extra delay per packet. Packets are never reordered."""
    loss: Proportion = 0.0
    """The fraction of packets lost at random."""
    mtu: Annotated[int, Field(ge=576, le=MTU)] = MTU
    """The maximum packet size in bytes."""


def _check_unique(names: list[str], message: str) -> None:
    for name in names:
        if names.count(name) > 1:
            raise ValueError(message.format(name))


def _check_known(subject: str, names: Collection[str], kind: str, known: set[str]) -> None:
    if unknown := set(names) - known:
        listed = ", ".join(sorted(known)) or "none"
        raise ValueError(f"{subject} refers to the unknown {kind} {min(unknown)!r}. Known names: {listed}.")


class Layout(_LayoutModel):
    """The contents of a layout file."""

    about: str = ""
    """A one-line description, shown by ``frogzmq lab list``."""
    hosts: Annotated[list[Host], Field(min_length=2, max_length=MAX_HOSTS)]
    """The machines. All of them are on the primary network."""
    uplinks: list[SharedUplink] = []
    """Shared uplinks on the primary network. Traffic among the machines behind one uses only their own links.
    Their traffic to and from other machines also passes the shared uplink."""
    paths: list[PathRule] = []
    """Rules that override ``delay``, ``jitter`` and ``loss`` between particular machines or sites. Later
    rules take precedence."""
    delay: Seconds = 1e-3
    """The default one-way delay between two machines."""
    jitter: Seconds = 0.0
    """The default for the maximum random extra delay per packet. Packets are never reordered."""
    loss: Proportion = 0.0
    """The default fraction of packets lost at random."""
    networks: Annotated[list[Network], Field(max_length=MAX_NETWORKS)] = []
    """Networks in addition to the primary network, such as a VPN."""
    master: Name | None = None
    """The network that jobs use for rendezvous: ``MASTER_ADDR`` is the first machine's address on it.
    Defaults to the primary network."""
    congestion: Congestion = "bbr"
    """The TCP congestion control algorithm on all machines."""

    @model_validator(mode="after")
    def _check_names(self) -> Layout:
        names = [link.name for link in (*self.hosts, *self.uplinks, *self.networks)]
        _check_unique(names, "More than one machine, network or uplink is named {!r}.")
        machines = {host.name for host in self.hosts}
        sites = {host.site for host in self.hosts if host.site}
        for rule in self.paths:
            _check_known("A path", rule.directions[0], "machine or site", machines | sites)
        for network in self.networks:
            _check_known(f"Network {network.name!r}", network.hosts or (), "machine", machines)
            if len(set(network.hosts or machines)) < 2:
                raise ValueError(f"Network {network.name!r} needs at least two machines.")
        for uplink in self.uplinks:
            _check_known(f"Uplink {uplink.name!r}", uplink.hosts, "machine", machines)
            if set(uplink.hosts) == machines:
                raise ValueError(
                    f"All machines are behind uplink {uplink.name!r}, so it would carry no traffic. "
                    "Remove it, or add a machine outside it."
                )
        behind_uplinks = [name for uplink in self.uplinks for name in uplink.hosts]
        _check_unique(behind_uplinks, "Machine {!r} is listed twice in 'uplinks'. List it only once.")
        if self.master is not None:
            _check_known("'master'", [self.master], "network", {network.name for network in self.networks})
            if not self.hosts_on(self.master)[0]:
                raise ValueError(
                    f"The first machine, {self.hosts[0].name}, hosts the rendezvous, so it must be on the "
                    f"'master' network {self.master!r}."
                )
        return self

    def links_of(self, host: Host) -> list[Link]:
        """Return a machine's own link, followed by its shared uplink if it has one."""
        return [host, *(uplink for uplink in self.uplinks if host.name in uplink.hosts)]

    def hosts_on(self, network: str) -> list[bool]:
        """Return, for each machine, whether it is on the named additional network."""
        members = next(candidate.hosts for candidate in self.networks if candidate.name == network)
        return [members is None or host.name in members for host in self.hosts]

    def network_layout(self, network: str) -> Layout:
        """Return a layout with the same machines and the link settings of the named additional network."""
        spec = next(candidate for candidate in self.networks if candidate.name == network)
        link = {"up": spec.up, "down": spec.down, "queue": spec.queue}
        return Layout.model_construct(
            hosts=[host.model_copy(update=link) for host in self.hosts],
            delay=spec.delay,
            jitter=spec.jitter,
            loss=spec.loss,
        )

    def with_changes(self, target: str, changes: Mapping[str, str]) -> Layout:
        """Return a copy of the layout with new settings for one machine, shared uplink, network or path.

        Args:
            target: The name of a machine, shared uplink or network, ``"a:b"`` for both directions of a path,
                or ``"a>b"`` for one direction.
            changes: Keys and values, written as in a layout file.

        Raises:
            ConfigError: If a name, key or value is invalid.
        """
        data = self.to_file_data()
        if ":" in target or ">" in target:
            first, _, second = target.partition(">" if ">" in target else ":")
            ends = {"from": first, "to": second} if ">" in target else {"between": [first, second]}
            data["paths"].append({**ends, **changes})
        elif target.lower() in (names := [network.name for network in self.networks]):
            data["networks"][names.index(target.lower())].update(changes)
        elif target.lower() in (names := [uplink.name for uplink in self.uplinks]):
            data["uplinks"][names.index(target.lower())].update(changes)
        else:
            data["hosts"][self.host_index(target)].update(changes)
        return as_settings(target, data, Layout)

    def to_file_data(self) -> dict[str, Any]:
        """Return the layout as the data of a layout file, with units on the values."""
        data = self.model_dump(by_alias=True, exclude_none=True)
        for link in (*data["hosts"], *data["uplinks"], *data["networks"]):
            link |= {key: f"{link[key]:.6f}bit" for key in ("up", "down")}
            if not isinstance(link["queue"], int):
                link["queue"] = _format_seconds(link["queue"])
        for path in (data, *data["paths"], *data["networks"]):
            path |= {key: _format_seconds(path[key]) for key in ("delay", "jitter") if key in path}
            if "loss" in path:
                path["loss"] = f"{path['loss'] * 100:.9f}%"
        return data

    def path(self, source: int, target: int) -> PathConditions:
        """Return the effective delay, jitter and loss from one machine to another, both given by index."""
        delay = self.delay
        jitter = self.jitter
        loss = self.loss
        source_names, target_names = ({self.hosts[i].name, self.hosts[i].site} for i in (source, target))
        for rule in self.paths:
            if any(first in source_names and second in target_names for first, second in rule.directions):
                delay = delay if rule.delay is None else rule.delay
                jitter = jitter if rule.jitter is None else rule.jitter
                loss = loss if rule.loss is None else rule.loss
        return PathConditions(delay, jitter, loss)

    def host_index(self, name: str) -> int:
        """Return the index of the named machine. Raises ``ConfigError`` if there is no such machine."""
        names = [host.name for host in self.hosts]
        if name.lower() not in names:
            raise ConfigError(f"The layout has no machine named {name!r}. Its machines: {', '.join(names)}.")
        return names.index(name.lower())

    def lower_bound_s(self, nbytes: int) -> float:
        """Return the best known lower bound on the time of an uncompressed all_reduce of ``nbytes``."""
        return max(*self.link_bounds_s(nbytes), self.total_bandwidth_bound_s(nbytes))

    def total_bandwidth_bound_s(self, nbytes: int) -> float:
        """Return a lower bound on the time of an all_reduce, based on the total bandwidth of all links.

        With N machines, each byte of the result requires 2 (N - 1) transfers, which is the number of one-way
        messages needed in the gossip problem (Hajnal, Milner and Szemerédi 1972; for all_reduce, Patarasuk
        and Yuan 2009). If all links are similar, this bound exceeds those of ``link_bounds_s``. It also
        holds if the machines behind each shared uplink count as one.
        """
        outer_links = [self.links_of(host)[-1] for host in self.hosts]
        bounds = []
        for links in (self.hosts, {link.name: link for link in outer_links}.values()):
            total_bits = 2 * (len(links) - 1) * nbytes * 8
            total_rates = (sum(link.up for link in links), sum(link.down for link in links))
            bounds.append(total_bits / min(total_rates))
        return max(bounds)

    def link_bounds_s(self, nbytes: int) -> list[float]:
        """Return the lower bound that each machine's link imposes, followed by those of the shared uplinks.

        A machine must send its contribution once and receive the result once. Both can happen at the same
        time, so this takes ``nbytes`` at the lower of its upload and download bandwidths. The last byte also
        needs the one-way delay to or from the nearest other machine. The machines behind a shared uplink
        count as one.
        """
        bounds = [self._link_bound_s(host, [host.name], nbytes) for host in self.hosts]
        return bounds + [self._link_bound_s(uplink, uplink.hosts, nbytes) for uplink in self.uplinks]

    def _link_bound_s(self, link: Link, behind: Collection[str], nbytes: int) -> float:
        inside = {self.host_index(name) for name in behind}
        outside = set(range(len(self.hosts))) - inside
        min_delay = min(min(self.path(i, j).delay, self.path(j, i).delay) for i in inside for j in outside)
        return nbytes * 8 / min(link.up, link.down) + min_delay


def queue_bytes(link: Link, rate: float) -> int:
    """Return a link's queue size in bytes at ``rate`` bits per second. It holds at least two packets."""
    size = link.queue if isinstance(link.queue, int) else int(link.queue * rate / 8)
    return max(size, 2 * MTU)


def load_layout(name_or_path: str | Path) -> Layout:
    """Load a layout by file path or built-in name. Raises ``ConfigError`` if it is missing or invalid."""
    return read_settings(find_toml(name_or_path, layout_directories(), "layout", environment()), Layout)


def layout_directories() -> list[Path]:
    """Return the directories to search for layouts: in the working directory, source tree and package."""
    here = Path(__file__).resolve()
    return [Path("peers/labs"), here.parents[3] / "peers" / "labs", here.with_name("layouts")]


def known_layouts() -> dict[str, Path]:
    """Return the path of every layout that can be loaded by name, keyed by that name."""
    layouts: dict[str, Path] = {}
    for directory in layout_directories():
        for path in sorted(directory.glob("*.toml")):
            layouts.setdefault(path.stem, path)
    return layouts
