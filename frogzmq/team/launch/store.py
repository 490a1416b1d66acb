"""Introduces the nodes of one launch to each other through the launcher's ``TCPStore``.

This covers torchrun, Ray Train and Kubeflow. The store is not authenticated, so a team uses it only while it
starts, and takes one record for each announced rank. The store also outlives restarts of the ranks, so a
record counts only once it echoes the reader's nonce.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from pydantic import ValidationError
from torch._C._distributed_c10d import Store

from frogzmq.backend.rendezvous.init_method import open_store
from frogzmq.base.text import format_ranks
from frogzmq.errors import FrogError
from frogzmq.fabric.config import store_from_environment
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.team import RankRecord
from frogzmq.team.launch.names import TeamName
from frogzmq.team.protocol.events import LogFunction

POLL_INTERVAL_S = 0.1
FIRST_NOTICE_S = 10.0
NOTICE_INTERVAL_S = 60.0

_stores: dict[tuple[str, int], Store] = {}  # kept open, because this process may be the server


@dataclass(frozen=True)
class LauncherStore:
    """A launch on several nodes. ``nodes`` is the announced number, or else the number of ranks."""

    host: str
    port: int
    rank: int
    world_size: int
    nodes: int

    @classmethod
    def detect(cls, env: Mapping[str, str]) -> LauncherStore | None:
        """Return None for a single node, and under frogzmq's own launchers, whose machines are connected."""
        try:
            host, port = env["MASTER_ADDR"], int(env["MASTER_PORT"])
            rank, world_size = int(env["RANK"]), int(env["WORLD_SIZE"])
            nodes = int(env.get("GROUP_WORLD_SIZE", world_size))
            local_ranks = int(env.get("LOCAL_WORLD_SIZE", 1))
        except (KeyError, ValueError):
            return None
        if not 0 <= rank < world_size or local_ranks >= world_size or store_from_environment(env)[0]:
            return None
        return cls(host, port, rank, world_size, nodes)

    def exchange(self, who: Identity, name: TeamName, timeout_s: float, log: LogFunction) -> list[RankRecord]:
        """Return the records of the ranks that have started a team in time, by rank. Log any others."""
        own = RankRecord(
            who=who, team=name.text, is_chosen=name.is_chosen, nonce=secrets.token_hex(8), echoes=[]
        )
        records = {self.rank: own}
        cause = f"did not start a team within {timeout_s:g} s"
        try:
            self._collect(records, timeout_s, log)
        except (FrogError, RuntimeError, ValueError) as error:
            cause = f"could not be found through its store ({str(error).partition(chr(10))[0]})"
        if missing := self._missing(records):
            log(
                f"Warning: The launcher announced {self.world_size} ranks, but {format_ranks(missing)} "
                f"{cause}. This member trains without them. Check that all nodes run the script and can "
                f"reach {self.host}:{self.port}, or pair the machines with `frogzmq invite` and "
                "`frogzmq join`."
            )
        ordered = [records[rank] for rank in sorted(records)]
        peers = list(dict.fromkeys([who.peer, *(record.who.peer for record in ordered)]))[: self.nodes]
        return [record for record in ordered if record.who.peer in peers]

    def _missing(self, records: dict[int, RankRecord]) -> set[int]:
        return set(range(self.world_size)) - records.keys()

    def _collect(self, records: dict[int, RankRecord], timeout_s: float, log: LogFunction) -> None:
        """Add the other ranks to ``records``, which has this rank's."""
        started_at = time.monotonic()
        notice_at = started_at + FIRST_NOTICE_S
        address = self.host, self.port
        if address not in _stores:
            _stores[address] = open_store(*address, self.rank, self.world_size, timedelta(seconds=timeout_s))
        store, own = _stores[address], records[self.rank]
        nonces: dict[int, str] = {}
        while True:
            for rank in self._missing(records):
                record = _read(store, rank)
                if record is not None:
                    nonces[rank] = record.nonce
                    if own.nonce in record.echoes:
                        records[rank] = record
            store.set(
                _key(self.rank), own.model_copy(update={"echoes": [*nonces.values()]}).model_dump_json()
            )
            now = time.monotonic()
            if len(records) == self.world_size or now >= started_at + timeout_s:
                return
            if now >= notice_at:
                notice_at = now + NOTICE_INTERVAL_S
                missing = format_ranks(self._missing(records))
                log(
                    f"Waiting up to {timeout_s:g} s for the launcher's {missing} to start a team.",
                    routine=True,
                )
            time.sleep(POLL_INTERVAL_S)


def _key(rank: int) -> str:
    return f"frogzmq/team/{rank}"


def _read(store: Store, rank: int) -> RankRecord | None:
    if not store.check([_key(rank)]):
        return None
    try:
        return RankRecord.model_validate_json(store.get(_key(rank)))
    except ValidationError:  # another release has written it
        return None
