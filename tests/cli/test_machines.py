"""How commands resolve machine names if no peer is running."""

from __future__ import annotations

import json
from pathlib import Path

import zmq
from support.cli.commands import frogzmq

from frogzmq.base.types import PeerId
from frogzmq.cli.monitor.text import _shorten
from frogzmq.fabric.core.names import announced_name, distinct_names
from frogzmq.fabric.keys.keys import format_key, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts


def add_known_hosts(directory: Path, *names: str) -> list[str]:
    """Add machines with these names to the known hosts, and return their keys."""
    keys = [zmq.curve_keypair()[0].decode() for _ in names]
    with KnownHosts(directory).edit() as contents:
        for key, name in zip(keys, names, strict=True):
            contents.allow(key, name)
    return keys


def listed_names(directory: Path) -> dict[str, str]:
    return {row["peer"]: row["name"] for row in json.loads(frogzmq(directory, "peers", "--json"))["machines"]}


def test_every_listed_name_resolves_to_its_machine(tmp_path: Path) -> None:
    add_known_hosts(tmp_path, "gpu", "gpu", "GPU", "", "", "x" * 40, "ab" * 32, "a")
    names = listed_names(tmp_path)
    assert len(set(names.values())) == 8
    for peer, name in names.items():
        assert peer in frogzmq(tmp_path, "deny", name)
        assert peer in frogzmq(tmp_path, "allow", name)
    assert listed_names(tmp_path) == names


def test_machine_can_be_selected_by_name_alias_id_or_key(tmp_path: Path) -> None:
    key = add_known_hosts(tmp_path, "Trainer-Number-One", "other")[0]
    peer = peer_id_of(key)
    frogzmq(tmp_path, "allow", peer, "--name", "desk")
    ids = (peer, peer[:12], format_key(key), format_key(key)[:12], key)
    for text in ("desk", "trainer-number-one", *ids):
        assert peer in frogzmq(tmp_path, "deny", "--", text)
    assert "Known machines: desk (" in frogzmq(tmp_path, "deny", "nobody", code=2)
    assert "is not a known machine" in frogzmq(tmp_path, "deny", "", code=2)


def test_a_name_that_peek_shortened_is_accepted(tmp_path: Path) -> None:
    names = [f"a-very-long-host-name-{number}" for number in range(2)]
    keys = add_known_hosts(tmp_path, *names)
    assert peer_id_of(keys[1]) in frogzmq(tmp_path, "deny", _shorten(names[1], 9))


def test_an_ambiguous_name_changes_nothing(tmp_path: Path) -> None:
    add_known_hosts(tmp_path, "gpu", "gpu")
    before = KnownHosts(tmp_path).read()
    error = frogzmq(tmp_path, "forget", "gpu", code=2)
    assert all(name in error for name in listed_names(tmp_path).values())
    assert KnownHosts(tmp_path).read() == before


def test_forgetting_a_denied_machine_keeps_it_denied(tmp_path: Path) -> None:
    (key,) = add_known_hosts(tmp_path, "gpu")
    frogzmq(tmp_path, "deny", "gpu")
    assert "stays denied" in frogzmq(tmp_path, "forget", "gpu")
    assert listed_names(tmp_path) == {}
    assert KnownHosts(tmp_path).read().machines[0].blocked
    frogzmq(tmp_path, "allow", "gpu")
    assert listed_names(tmp_path) == {peer_id_of(key): "gpu"}


def test_name_suffixes_are_stable_and_grow_if_peer_ids_share_a_prefix() -> None:
    one = PeerId("aaaa" + "1" * 12)
    two = PeerId("aaaa" + "2" * 12)
    three = PeerId("bbbb" + "3" * 12)
    names = distinct_names(dict.fromkeys((one, two, three), "gpu"))
    assert names == {one: f"gpu-{one}", two: f"gpu-{two}", three: "gpu-bbbb"}
    for peer, name in names.items():
        assert announced_name("gpu", peer, {other: names[other] for other in names if other != peer}) == name
    assert announced_name("gpu", one, {two: "gpu-2", three: "cpu"}) == "gpu"
