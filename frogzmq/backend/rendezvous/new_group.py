"""Rendezvous for a new process group, through the store that torch passes to the backend.

Each process *claims* its rank by writing a record to the store. A store can outlive the processes that use
it, for example if it is a file or belongs to a launcher. A claim is therefore valid for only one
*generation*, which is one attempt to form the group. A generation ends exactly once: its outcome is written
with a compare-and-set, so only the first write takes effect. The ``generation`` counter tells an arriving
process where to start. In this module, a process's *peer* is the daemon on its machine. Generation g uses
these keys:

* ``g/R``: the claim on rank R. It is written once, by the first process that claims the rank.
* ``g/here``: the number of claims. The process that completes the count writes ``g/all``, a random session
  name for the proposed group.
* ``g/yes``: the number of votes. A process that sees the session name tells its peer that it is joining that
  group, and then votes once.
* ``g/end``: the outcome, written once. The last process to vote writes that the group has *formed*. A process
  that leaves, or finds that another has died, writes that it has *not* formed. The remaining processes then
  continue with generation g + 1.
* ``g/heard``: the number of processes that have read the generation's error.

All processes agree on whether a group formed and on its members, despite stale keys and slow processes:

* A formed group consists of all processes that hold a rank in its generation, and each of them voted after
  the last claim was written. They were therefore all alive at the same time, and no process that died earlier
  is a member. All of them read the same member list, because claims never change.
* A process writes the outcome before it leaves. If the group had already formed, the process is a member,
  and it continues unless it was interrupted. If the group had not formed, no process considers it a member.
* If a member dies after voting, its peer detects the failure, because the peer already knows that the process
  is joining. If the store disappears after the vote, the peers decide whether the group has formed. A process
  that gives up notifies its peer, which then fails the group on all machines.
* Claims include the world size. If ranks were started with different sizes, all of them get a ``Mismatch``,
  which names both sizes if they are known.
* No process uses the keys of an earlier group. That generation has ended, or ends as soon as a process finds
  a rank held by a dead process. Session names are random, so peers cannot confuse two groups.

Waiting ranks check that the other claimants are alive. A process *on the same kernel*, meaning the same
operating system boot and PID namespace, is looked up by its PID (``ThisProcess``). For all other processes
there are two sources: each waiting rank writes a heartbeat to ``g/R/beat`` every second, and the peers know
which ranks have left the default group (``Liveness``).

A dead claimant ends the generation. If it died while the waiting processes were running, they get an error
that names it. If it died before they started, its claim is left over from an earlier launch and a new process
may take its rank, so the generation ends without an error.

All waits poll the store, because torch's blocking waits cannot be interrupted and log every timeout.
"""

from __future__ import annotations

import json
import logging
import os
import platform
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from blake3 import blake3
from torch._C._distributed_c10d import PrefixStore, Store

import frogzmq
from frogzmq import errors
from frogzmq.base.logs import log_routine
from frogzmq.base.platform import forks, processes
from frogzmq.base.text import format_ranks
from frogzmq.fabric.client.lifecycle import summarize_error
from frogzmq.fabric.wire import messages
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import Member

logger = logging.getLogger(__name__)

# The delay between polls of the store grows by a factor of 1.5 from the minimum to the maximum.
MIN_POLL_INTERVAL_S = 0.0005
MAX_POLL_INTERVAL_S = 0.2
# How often a waiting rank writes its heartbeat and checks that the others are alive.
HEARTBEAT_INTERVAL_S = 1.0
# A process on another kernel counts as dead after this long without a heartbeat, like a silent machine.
HEARTBEAT_TIMEOUT_S = 15.0
# After a failure, rank 0 (which usually hosts the store) waits up to this long so that the other ranks can
# read the error. The longer time applies to a `Mismatch`, because some ranks may not have arrived yet.
ERROR_LINGER_S = 1.0
MISMATCH_LINGER_S = 4.0
# How long a second claimant of a rank waits for a heartbeat from a first claimant on another kernel. If none
# arrives, the first claim is treated as stale without waiting for HEARTBEAT_TIMEOUT_S.
CLAIM_TIMEOUT_S = 4.0
# The delay before the first warning about missing ranks, and the longest interval between later warnings.
FIRST_WARNING_S = 5.0
MAX_WARNING_INTERVAL_S = 30.0
# When a waiting rank first checks whether the missing ranks wait in another group, and how often after that.
FIRST_CHECK_S = 2.0
CHECK_INTERVAL_S = 5.0
# Limits the store reads of all ranks together, so large groups check less often.
MAX_STORE_READS_PER_S = 20_000
_GROUP_ID_CONTEXT = "frogzmq 2026 v1 group id"

JsonRecord = dict[str, Any]


class FormedGroup(NamedTuple):
    """The outcome of a rendezvous: the group's ID in hex, and its members in rank order."""

    gid: str
    members: list[Member]


class Liveness:
    """The local peer's knowledge of other processes. This base class reports nothing."""

    def departed_ranks(self) -> Mapping[int, str]:
        """Return the members that have left the default group or the whole job, as {group rank: reason}."""
        return {}

    def is_in_any_group(self, pid: int) -> bool:
        """Return whether the local process ``pid`` is a member of any group."""
        return False


def rendezvous_group(
    store: Store,
    name: str,
    rank: int,
    size: int,
    identity: Identity,
    timeout_s: float,
    ranks: Sequence[int],
    liveness: Liveness,
    offer: Callable[[FormedGroup], Any],
) -> tuple[FormedGroup, Any]:
    """Publish this rank in the store and wait until all other ranks have arrived.

    Args:
        store: The store that torch created for the group.
        name: The group's name, which is equal on all ranks.
        rank: This process's rank in the group.
        size: The number of ranks in the group.
        identity: The identity of the local peer.
        timeout_s: How long to wait for the other ranks.
        ranks: The global ranks of the members, or empty for the default group. torch numbers groups per
            process, so groups with different members can share a name unless every rank creates every group.
        liveness: The local peer's knowledge of other processes.
        offer: Tells the local peer that this rank is joining a group. It returns an object whose ``leave``
            method withdraws the offer.

    Returns:
        The group that formed, and the value that ``offer`` returned for it.

    Raises:
        DuplicateIdentity: If another live process has claimed ``rank``. Raised within 5 s; names the process.
        VersionMismatch: If a rank uses a different protocol version.
        RankLost: If a rank dies during the rendezvous.
        DeadlineExceeded: If ranks are still missing after ``timeout_s``. The message lists them.
        Mismatch: If ranks disagree about the world size, or wait for each other in different groups. The
            latter is raised within 20 s.
    """
    process = ThisProcess()
    member = Member(rank=rank, pid=process.pid, host=process.host, who=identity)
    record = {"member": member.model_dump(mode="json"), "software": software_versions()}
    offers: list[tuple[FormedGroup, Any]] = []

    def on_all_present(session: str, records: dict[int, JsonRecord]) -> Any:
        check_versions(name, rank, records)
        try:
            members = [Member.model_validate_json(json.dumps(records[r]["member"])) for r in range(size)]
        except (KeyError, ValueError) as error:
            raise errors.WireError(
                f"The store holds a malformed member record for group {name!r}: {error}"
            ) from None
        gid = blake3(session.encode(), derive_key_context=_GROUP_ID_CONTEXT).hexdigest(16)
        formed = FormedGroup(gid, members)
        offers.append((formed, offer(formed)))
        return offers[-1][1]

    # Choose a store prefix that is equal on all members, even if torch's name for the group differs. With
    # ``use_local_synchronization``, torch derives the name from the members and from the number of groups
    # that the process has created, which can differ between ranks. Such groups are identified only by their
    # members and their order: the second group with the same members on one rank is the second on all ranks.
    label = "group" if is_hashed(name) else name
    scope = f"{label} of {_members_key(ranks)}" if ranks else "world"
    group_store = PrefixStore(f"frogzmq {scope}", world_store(store, ranks) or store)
    with DeadlockCheck(store, name, ranks, rank, process.token) as deadlock:
        rendezvous = RankRendezvous(
            group_store, name, rank, size, record, process, on_all_present, deadlock, liveness
        )
        rendezvous.run(timeout_s)
    return offers[-1]


# When this process last finished a rendezvous, in seconds since boot. Errors that were written to the store
# before this time belong to an earlier attempt, and are ignored.
_last_rendezvous_at = 0.0


class RankRendezvous:
    """Takes one rank through the generations of a group until one forms. See the module docstring."""

    def __init__(
        self,
        store: Store,
        name: str,
        rank: int,
        size: int,
        record: JsonRecord,
        process: ThisProcess,
        on_all_present: Callable[[str, dict[int, JsonRecord]], Any],
        deadlock: DeadlockCheck | None = None,
        liveness: Liveness | None = None,
    ) -> None:
        self._store = JsonStore(store)
        self._name = name
        self._rank = rank
        self._size = size
        self._record = record
        self._process = process
        self._deadlock = deadlock
        self._liveness = liveness or Liveness()
        self._on_all_present = on_all_present  # Called with the session name and every rank's record.
        self._pending_join: Any = None
        self._stale_before = max(process.started_at, _last_rendezvous_at)
        self._generation_number = 0
        self._claimed = self._voted = self._checked_previous = False
        self._dead_claimants = 0  # 1 if the last generation ended because a claimant died, else 0.
        # Whether this rank polled the generation before it ended. If so, its error applies to this rank.
        self._saw_open = False
        self._claims: dict[int, JsonRecord] = {}  # The claims read so far in this generation, by rank.
        # Ranks that were seen unclaimed in this generation. A claim that appears on one of them is new, so it
        # cannot be left over from an earlier launch.
        self._seen_unclaimed: set[int] = set()
        self._heartbeats: dict[tuple[int, int], tuple[str, float, bool]] = {}
        """Maps (generation, rank) to (last heartbeat, when it was first read, whether it ever changed)."""
        self._ever_seen: set[int] = set()  # Ranks seen in any generation. They may yet join the current one.
        self._timed_out: dict[int, JsonRecord] = {}
        """By rank: the outcome that it wrote on timing out. The rank may retry until its process exits."""

    def run(self, timeout_s: float) -> None:
        """Block until a group forms with this rank.

        ``on_all_present`` may be called once per generation. Its last call describes the group that formed.
        """
        global _last_rendezvous_at
        now = self._process.clock()
        self._timeout_s = timeout_s
        self._deadline = now + timeout_s
        self._next_heartbeat_at = self._next_liveness_check_at = now + HEARTBEAT_INTERVAL_S / 4
        self._next_missing_rank_check_at = now + FIRST_CHECK_S
        self._next_warning_at = now + FIRST_WARNING_S
        self._warning_interval_s = FIRST_WARNING_S
        self._generation_number = self._store.add("generation", 0)
        try:
            while not self._run_generation():
                self._generation_number += 1
        except errors.FrogError as error:
            if not isinstance(error, errors.DeadlineExceeded):
                self._linger(await_all_ranks=isinstance(error, errors.Mismatch))
            raise
        finally:
            _last_rendezvous_at = self._process.uptime()

    def _linger(self, *, await_all_ranks: bool) -> None:
        """Acknowledge the failure and, on rank 0, wait briefly until the other ranks have read it too.

        The store disappears with the process that hosts it, which is usually rank 0. With
        ``await_all_ranks``, rank 0 also waits for ranks that have not arrived yet.
        """
        try:
            acks = self._store.add(self._key("heard"), 1)
            deadline = self._process.clock() + (MISMATCH_LINGER_S if await_all_ranks else ERROR_LINGER_S)
            while self._rank == 0 and self._claimed and self._process.clock() < deadline:
                live_claims = self._store.add(self._key("here"), 0) - self._dead_claimants
                if acks >= (self._size if await_all_ranks else live_claims):
                    return
                self._process.sleep(MAX_POLL_INTERVAL_S / 10)
                acks = self._store.add(self._key("heard"), 0)
        except RuntimeError as store_error:  # The store is already gone.
            logger.debug("The store of group %r is no longer reachable: %s", self._name, store_error)

    def _key(self, *parts: object) -> str:
        return "/".join(map(str, (self._generation_number, *parts)))

    # ------------------------------------------------------------------ one generation
    def _run_generation(self) -> bool:
        """Take part in the current generation. Return True if the group formed."""
        self._claims = {}
        self._seen_unclaimed = set()
        self._claimed = self._voted = self._saw_open = formed = False
        reason = "the rendezvous failed"
        try:
            if self._claim():
                formed = self._await_outcome()
        except BaseException as error:
            reason = summarize_error(error)
            if not isinstance(error, RuntimeError) or isinstance(error, errors.FrogError):
                if self._claimed:
                    formed = self._leave(error)
                if not formed:
                    raise
            # The store is gone, but this rank has voted. The store's host may have finished with the group
            # before this rank polled again, so the peers decide the outcome.
            elif self._voted:
                formed = True
            else:
                master = f"rank 0 ({_format_process(self._claims[0])})" if 0 in self._claims else "rank 0"
                raise errors.RankLost(
                    f"Lost the rendezvous store of group {self._name!r}. The process that hosts it, either "
                    f"the launcher or {master}, has exited: {str(error).partition(chr(10))[0]}"
                ) from None
        finally:
            if self._pending_join is not None and not formed:
                self._pending_join.leave(False, reason)
            self._pending_join = None
        return formed

    def _claim(self) -> bool:
        """Claim this rank in the current generation. Return False if the generation has ended.

        Raises ``DuplicateIdentity`` if another live process holds the rank.
        """
        own_claim = self._record | {
            "token": self._process.token,
            "life": self._process.process_info(),  # Lets other ranks check whether this process is alive.
            "size": self._size,
        }
        holder = self._store.set_if_absent(self._key(self._rank), own_claim)
        self._claimed = holder == own_claim
        if self._claimed:
            # The count can exceed the size if an earlier, larger launch left claims behind.
            if self._store.add(self._key("here"), 1) >= self._size:
                self._store.set_if_absent(self._key("all"), secrets.token_hex(16))
            return True
        deadline = self._process.clock() + CLAIM_TIMEOUT_S
        poll_interval_s = MIN_POLL_INTERVAL_S
        while self._store.get(self._key("end")) is None:
            alive = holder["token"] != self._process.token and self._is_alive(self._rank, holder)
            if alive:
                raise self._duplicate_rank_error(holder)
            if alive is False or self._process.clock() >= deadline:
                self._end_generation(
                    {"text": f"The {_format_process(holder)} held rank {self._rank} and has exited."}
                )
                break
            self._process.sleep(poll_interval_s)
            poll_interval_s = min(1.5 * poll_interval_s, MAX_POLL_INTERVAL_S)
        return False

    def _duplicate_rank_error(self, holder: JsonRecord) -> errors.DuplicateIdentity:
        return errors.DuplicateIdentity(
            f"Rank {self._rank} of group {self._name!r} belongs to {_format_process(holder)}, but process "
            f"{self._process.pid} on machine {_machine_name(self._record)} also claims it. Give each process "
            "a different rank, using RANK or the rank argument."
        )

    def _await_outcome(self) -> bool:
        """Poll until the generation ends, voting once all ranks are present. Return True if it formed."""
        poll_interval_s = MIN_POLL_INTERVAL_S
        while True:
            session = None if self._voted else self._store.get(self._key("all"))
            if session is not None and self._read_all_claims():
                self._pending_join = self._on_all_present(session, self._claims)
                self._voted = True
                poll_interval_s = MIN_POLL_INTERVAL_S
                if self._store.add(self._key("yes"), 1) == self._size:
                    return self._handle_outcome(self._end_generation({"formed": True}))
            end = self._store.get(self._key("end"))
            if end is not None:
                return self._handle_outcome(end)
            self._saw_open = True
            now = self._process.clock()
            if now >= self._deadline:
                self._read_claims()
                raise self._timeout_error()
            if now >= self._next_heartbeat_at:
                self._store.set(self._key(self._rank, "beat"), str(self._process.uptime()))
                self._next_heartbeat_at = now + HEARTBEAT_INTERVAL_S
            if now >= self._next_liveness_check_at:
                self._check_ranks()
            self._process.sleep(max(0.0, min(poll_interval_s, self._deadline - now)))
            longest_s = MAX_POLL_INTERVAL_S / 10 if self._voted else MAX_POLL_INTERVAL_S
            poll_interval_s = min(1.5 * poll_interval_s, longest_s)

    def _read_all_claims(self) -> bool:
        """Read every rank's claim. Return False if one is missing or has a different world size.

        A claim can be missing despite a full count if a launch with a different size also incremented it.
        """
        keys = [self._key(rank) for rank in range(self._size)]
        if not self._store.has(keys):
            return False
        self._claims = dict(enumerate(self._store.get_many(keys)))
        self._compare_sizes()
        return all(claim["size"] == self._size for claim in self._claims.values())

    def _compare_sizes(self) -> None:
        """Raise ``Mismatch`` if a live process claims a different world size. A dead one's claim is stale."""
        for rank, record in self._claims.items():
            if record["size"] != self._size and self._is_alive(rank, record):
                raise self._size_mismatch_error(
                    f"{record['size']} for rank {rank} ({_format_process(record)})"
                )

    def _size_mismatch_error(self, other_size_text: str) -> errors.Mismatch:
        return errors.Mismatch(
            f"The ranks of group {self._name!r} disagree about the world size: it is {self._size} for "
            f"{self._describe_self()} and {other_size_text}. Set the same WORLD_SIZE or world_size argument "
            "on all ranks."
        )

    def _describe_self(self) -> str:
        return f"rank {self._rank} (process {self._process.pid} on machine {_machine_name(self._record)})"

    # ---------------------------------------------------------------------- the generation's outcome
    def _end_generation(self, outcome: JsonRecord) -> JsonRecord:
        """End the generation with ``outcome`` unless it has already ended. Return the outcome that won.

        An outcome can have these keys:

        * ``formed``: True if the group has formed.
        * ``text``: why the group has not formed. ``code``, if present, names the error class to raise.
        * ``dead``: the rank whose claimant has died.
        * ``quit``: the rank that timed out. ``life`` is its ``process_info``.
        * ``by``, ``kernel`` and ``at``: the writer's token, its kernel, and the time in seconds since boot.
        """
        writer = {"kernel": self._process.kernel, "at": self._process.uptime(), "by": self._process.token}
        proposed = writer | outcome
        end: JsonRecord = self._store.set_if_absent(self._key("end"), proposed)
        if end == proposed:
            self._store.add("generation", 1)  # Processes that arrive later can skip this generation.
        return end

    def _handle_outcome(self, end: JsonRecord) -> bool:
        """Return whether the group formed, or raise the outcome's error if it applies to this rank."""
        if end.get("formed"):
            if self._claimed and not self._voted:  # The others formed a smaller group without this rank.
                raise self._size_mismatch_error("different for other ranks")
            return self._claimed
        self._dead_claimants = int("dead" in end)
        if end.get("code") and (self._saw_open or self._is_recent(end)):
            if "quit" not in end:
                raise errors.from_code(end["code"], end["text"])
            self._timed_out[end["quit"]] = end
            self._ever_seen.add(end["quit"])
        return False

    def _is_recent(self, event: Mapping[str, Any]) -> bool:
        """Return whether an event is from this kernel and is recent enough to concern this process.

        It must be later than both the start of this process and the end of its last rendezvous.
        """
        is_local = bool(event["kernel"]) and event["kernel"] == self._process.kernel
        return is_local and event["at"] >= self._stale_before

    def _leave(self, error: BaseException) -> bool:
        """Record in the store that this rank is giving up because of ``error``.

        Returns True if the group had already formed, in which case this rank remains a member.
        """
        if isinstance(error, errors.FrogError):
            outcome: JsonRecord = {"code": type(error).__name__, "text": str(error)}
            if isinstance(error, errors.DeadlineExceeded):  # A rank that timed out may retry.
                # "quit" is the rank that timed out, and "life" identifies its process.
                outcome |= {"quit": self._rank, "life": self._process.process_info()}
        else:
            text = (
                f"The rendezvous failed because {self._describe_self()} stopped while group {self._name!r} "
                f"was forming: {summarize_error(error)}"
            )
            outcome = {"code": "RankLost", "text": text}
        try:
            end = self._end_generation(outcome)
        except Exception as store_error:  # If the store is gone, that is already the error being handled.
            logger.debug("Cannot tell group %r why this rank is leaving: %s", self._name, store_error)
            return False
        return bool(end.get("formed")) and self._voted and isinstance(error, errors.FrogError)

    # ------------------------------------------------------------------------ the other ranks
    def _check_ranks(self) -> None:
        """Check that the other ranks are alive, and periodically log which ones are missing."""
        if self._generation_number and not self._checked_previous:
            self._check_previous_generation()
        self._checked_previous = True
        self._read_claims()
        self._compare_sizes()
        departed = dict(self._liveness.departed_ranks())
        departed.pop(self._rank, None)
        if departed or self._process.clock() >= self._next_missing_rank_check_at:
            self._next_missing_rank_check_at = self._process.clock() + CHECK_INTERVAL_S
            if self._deadlock:  # Run this first, because it may explain why a rank left.
                self._deadlock.run(self._missing())
        if departed:
            # Name every departed rank. Some may have left only because they got this error about another.
            reasons = (
                f"Rank {rank} can no longer join group {self._name!r}: {text.rstrip('.')}."
                for rank, text in departed.items()
            )
            raise errors.RankLost(" ".join(reasons))
        for rank, record in self._claims.items():
            if rank != self._rank and self._is_alive(rank, record) is False:
                self._on_dead_claimant(rank, record)
                return
        for rank, end in self._timed_out.items():
            if rank not in self._claims and self._process.is_alive(end["life"]) is False:
                raise errors.from_code(
                    end["code"], f"{end['text']} This was reported by rank {rank}, whose process has exited."
                )
        now = self._process.clock()
        self._next_liveness_check_at = now + max(HEARTBEAT_INTERVAL_S, self._size**2 / MAX_STORE_READS_PER_S)
        if now >= self._next_warning_at:
            self._warning_interval_s = min(2 * self._warning_interval_s, MAX_WARNING_INTERVAL_S)
            self._next_warning_at = now + self._warning_interval_s
            progress = f"{len(self._claims)} of {self._size} ranks have joined"
            text = f"Group {self._name!r} is waiting for {format_ranks(self._missing())} ({progress})."
            if timed_out := self._describe_timed_out():
                logger.warning("%s%s", text, timed_out)
            else:
                log_routine(logger, "%s", text)

    def _read_claims(self) -> None:
        for rank in range(self._size):
            record = self._claims.get(rank) or self._store.get(self._key(rank))
            if record is None:
                self._seen_unclaimed.add(rank)
            else:
                self._claims[rank] = record
                self._ever_seen.add(rank)

    def _is_alive(self, rank: int, record: JsonRecord) -> bool | None:
        """Return whether the claimant of ``rank`` is alive, or None if that is not known yet."""
        alive = self._process.is_alive(record["life"])
        if alive is not None:
            return alive
        now = self._process.clock()
        key = (self._generation_number, rank)
        beat = self._store.get(self._key(rank, "beat")) or ""
        last_beat, changed_at, has_changed = self._heartbeats.get(key, (beat, now, False))
        if beat != last_beat:
            changed_at = now
            has_changed = True
        self._heartbeats[key] = beat, changed_at, has_changed
        if now - changed_at >= HEARTBEAT_TIMEOUT_S:
            return False
        return True if has_changed else None

    def _on_dead_claimant(self, rank: int, record: JsonRecord) -> None:
        """End the generation because the claimant of ``rank`` is dead, with an error if it died recently."""
        process_info = dict(record["life"])
        if self._process.is_alive(process_info) is None:
            # The claimant is on another kernel. It died recently if this rank saw its heartbeat change
            # (index 2), or if its rank was still unclaimed earlier in this wait.
            is_recent = self._heartbeats[self._generation_number, rank][2] or rank in self._seen_unclaimed
        else:
            process_info["at"] = max(process_info["at"], float(self._store.get(self._key(rank, "beat")) or 0))
            is_recent = self._is_recent(process_info)
        text = f"Rank {rank} ({_format_process(record)}) died while group {self._name!r} was forming."
        if is_recent:
            outcome = {"code": "RankLost", "text": text}
        else:
            outcome = {"text": f"{text} Its claim was stale."}
        self._end_generation(outcome | {"dead": rank})
        self._ever_seen.discard(rank)

    def _check_previous_generation(self) -> None:
        """Check the outcome of the previous generation, which this process may have arrived too late for.

        Raises that generation's error if it is recent. If it formed a group in which another live process
        still holds this rank, raises ``DuplicateIdentity``.
        """
        prefix = f"{self._generation_number - 1}/"
        end = self._store.get(f"{prefix}end") or {}
        if not end.get("formed"):
            if end.get("code") and "quit" not in end and self._is_recent(end):
                raise errors.from_code(end["code"], end["text"])
            return
        holder = self._store.get(f"{prefix}{self._rank}")
        if holder is None or holder["token"] == self._process.token:
            return
        process_info = holder["life"]
        if self._process.is_alive(process_info) and self._liveness.is_in_any_group(int(process_info["pid"])):
            raise self._duplicate_rank_error(holder)

    def _missing(self) -> list[int]:
        """Return the ranks that never arrived or, if there are none, those absent from this generation."""
        ranks = range(self._size)
        return [r for r in ranks if r not in self._ever_seen] or [r for r in ranks if r not in self._claims]

    def _describe_timed_out(self) -> str:
        ranks = [rank for rank in self._timed_out if rank not in self._claims]
        return f" Earlier, {format_ranks(ranks)} joined but timed out." if ranks else ""

    def _timeout_error(self) -> errors.DeadlineExceeded:
        missing = self._missing()
        details = self._deadlock.describe_missing(missing) if self._deadlock else ""
        return errors.DeadlineExceeded(
            f"Group {self._name!r} of {self._size} ranks did not form within the timeout of "
            f"{self._timeout_s:g} s. It is missing {format_ranks(missing)}. Every rank must be able to "
            "reach this store and must call init_process_group or new_group with "
            f"it.{self._describe_timed_out()}{details}"
        )


class JsonStore:
    """Stores JSON values in any torch ``Store``. No method waits for another rank."""

    def __init__(self, store: Store) -> None:
        self._store: Any = store  # torch's stubs lack some methods.

    def add(self, key: str, amount: int) -> int:
        return int(self._store.add(key, amount))

    def set(self, key: str, value: object) -> None:
        self._store.set(key, json.dumps(value))

    def set_if_absent(self, key: str, value: Any) -> Any:
        """Write ``value`` if the key is absent, and return the value that the key now holds."""
        text = json.dumps(value)
        try:
            return json.loads(self._store.compare_set(key, "", text))
        except RuntimeError as error:
            if "Not implemented" not in str(error):
                raise
        if self.add(f"{key}/taken", 1) == 1:  # Fallback for Python stores that lack compare_set.
            self._store.set(key, text)
        return json.loads(self._store.get(key))

    def get(self, key: str) -> Any:
        """Return the key's value, or None if the key is absent."""
        return json.loads(self._store.get(key)) if self.has([key]) else None

    def has(self, keys: list[str]) -> bool:
        return bool(self._store.check(keys))

    def get_many(self, keys: list[str]) -> list[Any]:
        texts = self._store.multi_get(keys) if self._store.has_extended_api() else map(self._store.get, keys)
        return [json.loads(text) for text in texts]


# ------------------------------------------------------------------------- process liveness
@lru_cache(maxsize=1)
def _token_of(pid: int) -> str:
    """Return a random token. A forked child gets its own, because it has another ``pid``."""
    return secrets.token_hex(8)


class ThisProcess:
    """This process's identity and clocks, and liveness checks. Tests subclass it to simulate many processes.

    A process on the same kernel is identified by its PID and its start time, because PIDs are reused. For
    other processes, the only evidence is the heartbeat that they write to the store while they wait.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.host = socket.gethostname()[:256]
        self.token = _token_of(self.pid)  # Distinguishes this process from an earlier one with the same PID.
        self.kernel = processes.kernel_id()
        self.start_ticks = processes.start_ticks(self.pid)

    def process_info(self) -> dict[str, Any]:
        """Return the record that other processes pass to ``is_alive`` to check on this one.

        ``started`` is the start time of the process, in ticks since boot. ``at`` is the time at which the
        record was created, in seconds since boot.
        """
        return {"pid": self.pid, "started": self.start_ticks, "kernel": self.kernel, "at": self.uptime()}

    def is_alive(self, process_info: Mapping[str, Any]) -> bool | None:
        """Return whether the process is alive, or None if it is on another kernel or hidden from us."""
        if not self.kernel or process_info.get("kernel") != self.kernel:
            return None
        started = processes.start_ticks(int(process_info["pid"]))
        return None if started < 0 else started == process_info["started"]

    @property
    def started_at(self) -> float:
        """The start time of this process, in seconds since boot."""
        return max(0, self.start_ticks) / processes.TICKS_PER_S

    def uptime(self) -> float:
        """Return the seconds since boot (on Linux) or another origin that all processes on a kernel share."""
        return processes.kernel_clock()

    def clock(self) -> float:
        """Return the time used for timeouts. This clock stops while the machine is suspended."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Sleep. A signal interrupts the sleep if its handler raises."""
        time.sleep(seconds)


# --------------------------------------------------------------------------- version checks
_logged_versions: set[str] = set()  # The combinations of versions that have already been logged.


def software_versions() -> dict[str, Any]:
    """Return this rank's software versions. Other ranks read them from the store before any peer connects."""
    return {
        "protocol": messages.PROTOCOL,
        "frogzmq": frogzmq.__version__,
        "torch": str(torch.__version__),
        "python": platform.python_version(),
    }


def check_versions(name: str, rank: int, records: Mapping[int, Mapping[str, object]]) -> None:
    """Compare the versions that the ranks have published under ``software`` with those of ``rank``.

    Different torch or Python versions are compatible. Rank 0 logs each such combination once.

    Raises:
        VersionMismatch: If a rank uses a different protocol version. The message names the rank, its machine
            and its versions.
    """
    versions = {r: _as_dict(records[r].get("software")) for r in sorted(records)}
    texts = {
        r: ", ".join(
            f"{package} {str(software.get(package, '?'))[:40]}" for package in ("frogzmq", "torch", "python")
        )
        for r, software in versions.items()
    }
    own_protocol = versions[rank].get("protocol")
    for r, software in versions.items():
        other_protocol = software.get("protocol")
        if other_protocol != own_protocol:
            other_side = (
                f"rank {r} of group {name!r} on machine {_machine_name(records[r])} "
                f"(running {texts[r]}; this rank runs {texts[rank]})"
            )
            raise errors.VersionMismatch(
                int(own_protocol or 0), other_protocol if isinstance(other_protocol, int) else 0, other_side
            )
    if rank == 0 and len(set(texts.values())) > 1:
        ranks_by_version = {text: [r for r in texts if texts[r] == text] for text in texts.values()}
        combination = "; ".join(
            f"{text} on {format_ranks(ranks)}" for text, ranks in ranks_by_version.items()
        )
        if combination not in _logged_versions:
            _logged_versions.add(combination)
            log_routine(
                logger, "The ranks of group %r run different but compatible versions: %s.", name, combination
            )


def _as_dict(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


# --------------------------------------------------------- ranks that wait for each other in different groups
# torch wraps the default group's store in two PrefixStores, for the name and the device. A subgroup adds one.
_PREFIX_LAYERS = 2

_pending_groups: set[DeadlockCheck] = set()  # One for each group that this process is currently waiting for.
forks.in_child(_pending_groups.clear)


class DeadlockCheck:
    """Detects two ranks that wait for each other because they create groups in different orders.

    A rank that has waited a while publishes the ranks that it is waiting for, and reads what those ranks are
    waiting for. In a deadlock, both ranks get an error that names both groups. The check does not touch the
    store if the group forms promptly.

    ``ranks`` holds the members' global ranks and is empty for the default group. ``token`` identifies this
    process.
    """

    def __init__(self, store: Store, name: str, ranks: Sequence[int], rank: int, token: str) -> None:
        world = world_store(store, ranks) if ranks else None
        self._store = JsonStore(world) if world is not None else None
        # With use_local_synchronization, torch's name for the group can differ between ranks.
        self._local_sync = is_hashed(name)
        label = "group" if self._local_sync else f"group {name!r}"
        self._group_text = f"{label} of ranks {list(ranks)}"
        self._ranks = ranks
        self._global_rank = ranks[rank] if ranks else rank
        self._token = token
        self._beat = 0
        self._last_beats: dict[int, int] = {}

    def __enter__(self) -> DeadlockCheck:
        _pending_groups.add(self)
        return self

    def __exit__(self, exc_type: object, *_: object) -> None:
        _pending_groups.discard(self)
        if self._beat and exc_type is None:
            self._write([])

    def run(self, missing: Iterable[int]) -> None:
        """Publish the missing ranks. Raise ``Mismatch`` if one is waiting for this rank in another group."""
        if self._store is None:
            return
        awaited = [self._ranks[rank] for rank in missing]
        self._beat += 1
        self._write(awaited)
        for rank, wait_record in self._read(awaited):
            if self._global_rank not in wait_record["missing"]:
                continue
            # It is a deadlock if the other rank is still waiting, shown by a new heartbeat since the last
            # check, or if that rank has already detected the deadlock.
            still_waiting = self._last_beats.get(rank, wait_record["beat"]) != wait_record["beat"]
            self._last_beats[rank] = wait_record["beat"]
            # Threads may create groups in any order, so it is a deadlock only if each process waits for one
            # group.
            single_threaded = len(_pending_groups) == 1 and wait_record["open"] == 1
            was_detected = wait_record["against"] == [self._token, self._group_text]
            if (still_waiting and single_threaded) or was_detected:
                self._write(awaited, [wait_record["token"], wait_record["group"]])
                advice = "" if self._local_sync else ", or pass use_local_synchronization=True"
                raise errors.Mismatch(
                    f"Ranks are creating groups in different orders. Rank {self._global_rank} is waiting in "
                    f"{self._group_text} for rank {rank}, which is waiting in {wait_record['group']} for "
                    f"rank {self._global_rank}. All ranks must call new_group for the same groups in the "
                    f"same order{advice}."
                )

    def describe_missing(self, missing: Iterable[int]) -> str:
        """Return sentences, each with a leading space, that say where the missing ranks are waiting."""
        if self._store is None:
            return ""
        return "".join(
            f" Global rank {rank} is waiting in {wait_record['group']} for ranks {wait_record['missing']}."
            for rank, wait_record in self._read(self._ranks[rank] for rank in missing)
        )

    def _write(self, missing: Sequence[int], against: Sequence[str] = ()) -> None:
        """Publish this rank's wait record.

        ``beat`` is a heartbeat counter, and ``open`` is the number of groups that this process is waiting
        for. ``against`` is the [token, group] of the other rank in a detected deadlock.
        """
        assert self._store is not None
        record = {
            "group": self._group_text,
            "missing": missing,
            "beat": self._beat,
            "open": len(_pending_groups),
            "token": self._token,
            "against": against,
        }
        # Each rank has one such key, which describes the group that it is waiting for.
        self._store.set(f"frogzmq asks/{self._global_rank}", record)

    def _read(self, ranks: Iterable[int]) -> Iterator[tuple[int, JsonRecord]]:
        """Yield the wait records of those ``ranks`` that are waiting in a different group."""
        assert self._store is not None
        for rank in ranks:
            wait_record = self._store.get(f"frogzmq asks/{rank}")
            if wait_record and wait_record["missing"] and wait_record["group"] != self._group_text:
                yield rank, wait_record


def is_hashed(name: str) -> bool:
    """Return whether torch derived the group's name from its members (a SHA-1) instead of a counter."""
    return len(name) == 40 and not set(name) - set("0123456789abcdef")


def world_store(store: Store, ranks: Sequence[int]) -> Store | None:
    """Unwrap ``store`` to the default group's store, which all groups share, or return None if that fails.

    ``ranks`` is empty if ``store`` belongs to the default group itself.
    """
    for _ in range(_PREFIX_LAYERS + 1 if ranks else _PREFIX_LAYERS):
        inner = getattr(store, "underlying_store", None)
        if inner is None:
            return None
        store = inner
    return store


def _members_key(ranks: Sequence[int]) -> str:
    """Format ranks for use in a store key. A long list is replaced by its digest."""
    members = ",".join(map(str, ranks))
    return members if len(members) <= 60 else blake3(members.encode()).hexdigest(16)


def _format_process(record: JsonRecord) -> str:
    return f"process {record.get('member', {}).get('pid')} on machine {_machine_name(record)}"


def _machine_name(record: Mapping[str, object]) -> str:
    """Return the name that the CLI uses for a rank's machine, falling back to the host name."""
    member = _as_dict(record.get("member"))
    return str(_as_dict(member.get("who")).get("name") or member.get("host", "?"))
