"""Machine names that stay distinct when several machines have the same host name.

Such machines append the start of their peer id to the name, as in `ubuntu-3fa2`. Each peer adds the suffix to
the name that it announces, so logs, errors and commands all print the same name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.messages.groups import Member

SUFFIX_CHARS = 4


def base_name(name: str, peer: PeerId) -> str:
    """Return `name` without the suffix that `distinct_names` may have added for `peer`."""
    base, _, suffix = name.rpartition("-")
    return base if base and suffix in (peer[:SUFFIX_CHARS], peer) else name


def suffixed_names(name: str, peer: PeerId) -> tuple[str, str]:
    """Return the name with its usual suffix, and with the whole peer id as the suffix."""
    base = base_name(name, peer)
    return f"{base}-{peer[:SUFFIX_CHARS]}", f"{base}-{peer}"


def distinct_names(names: Mapping[PeerId, str]) -> dict[PeerId, str]:
    """Add a suffix to every name that occurs more than once. A machine without a name gets its peer id."""
    counts = Counter(names.values())
    result = {peer: name or peer for peer, name in names.items()}
    candidates = {
        peer: suffixed_names(name, peer) for peer, name in names.items() if name and counts[name] > 1
    }
    short_counts = Counter(short for short, _ in candidates.values())
    for peer, (short, full) in candidates.items():
        result[peer] = short if short_counts[short] == 1 else full
    return result


def announced_name(name: str, me: PeerId, others: Mapping[PeerId, str]) -> str:
    """Return the name that this peer announces, given its configured `name` and the other machines' names.

    The other machines' suffixes are ignored when names are compared. Otherwise the last machine with a shared
    name would see no conflict and would keep the name without a suffix.
    """
    same_name = {peer: name for peer, other in others.items() if base_name(other, peer) == name}
    return distinct_names(same_name | {me: name})[me]


def with_distinct_names(members: Sequence[Member]) -> list[Member]:
    """Give a group's machines distinct names.

    Peers that discovered each other through a job's rendezvous have not added their suffixes yet.
    """
    names = distinct_names({member.who.peer: member.who.name for member in members})
    return [
        member
        if member.who.name == names[member.who.peer]
        else member.model_copy(update={"who": member.who.model_copy(update={"name": names[member.who.peer]})})
        for member in members
    ]
