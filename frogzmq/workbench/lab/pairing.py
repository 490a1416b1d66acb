"""Pairs emulated machines before their peers start."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from frogzmq.fabric.addresses import DEFAULT_PORT, tcp_endpoint
from frogzmq.fabric.keys import keys
from frogzmq.fabric.keys.known_hosts import KnownHosts


def pair_machines(runtime_dirs: Sequence[Path], addresses: Sequence[str], settings: str = "") -> None:
    """Create each machine's runtime directory and key, and pair them all. A directory names its machine.

    ``settings`` is added to each machine's ``peer.toml``.
    """
    for runtime_dir in runtime_dirs:
        runtime_dir.mkdir(mode=0o700)
        (runtime_dir / "peer.toml").write_text(f'name = "{runtime_dir.name}"\n{settings}')
    public_keys = [keys.load_or_create(runtime_dir).public for runtime_dir in runtime_dirs]
    for runtime_dir in runtime_dirs:
        with KnownHosts(runtime_dir).edit() as known:
            for other, key, address in zip(runtime_dirs, public_keys, addresses, strict=True):
                if other != runtime_dir:
                    known.allow(key, other.name, [tcp_endpoint(address, DEFAULT_PORT)], "by hand")
