"""How the ranks of a new group meet: through the store that torch hands to the creator.

A store outlives processes: a launcher's, a file. So a rank's claim holds for one *generation* of the group,
and a generation ends once, by one write that only the first can make. Keys of generation g:

* ``g/R``: who has rank R. Written once, by whoever comes first.
* ``g/here`` counts them; who makes it full writes ``g/all``, a random name for the group to be.
* ``g/yes``: whoever sees that name tells its peer that it joins that group, and then agrees, once.
* ``g/end``: the outcome, written once. Who agrees last writes that the group is *formed*; whoever leaves, or
  finds somebody dead, that it is *not*. Then all who still want to meet do so in generation g + 1.

Why no two groups ever mix, whatever is left in the store and whoever is slow:

* A formed group has all who hold a rank in its generation, and each of them agreed after the last had come.
  So all lived at one time, nobody who was dead before is in it, and everyone reads the same members, as ranks
  never change hands.
* A process that leaves writes the outcome first. If the group was formed before that, it is a member and goes
  on; else nobody takes it for one.
* A member that dies from then on is missed by its peer, which knows already that it was to come. So the peers
  also have the last word where the store itself is gone by then: whoever left told them.
* Ranks that were told different sizes of the world see it in each other's claims, and all hear both sizes.
* Nobody reads what is left of an earlier group: its generation has ended, or ends as soon as somebody finds a
  rank held by a dead process. Names of groups are random, so their peers cannot take one for another.

Whether a process lives is seen on its own kernel at once (``ThisProcess``). Elsewhere a rank that waits
writes ``g/R/beat`` every second; and the peers know who has left the world (``Liveness``). A death ends the
generation for those who lived through it, with an error that names it. What was dead before they began is a
leftover of an earlier start, for which others may have been started: it only ends the generation.

Waiting means to look, with short pauses: torch's own waits cannot be interrupted, and tell of every time-out.
"""

from __future__ import annotations

import json
import logging
import os
import platform
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from blake3 import blake3
from torch._C._distributed_c10d import PrefixStore, Store

import frogzmq
from frogzmq import errors, forks
from frogzmq.client.lifecycle import reason_of
from frogzmq.wire import messages
from frogzmq.wire.messages import Identity, Member

logger = logging.getLogger("frogzmq")

# between looks at the store, each 1.5 times the one before
FIRST_PAUSE_S = 0.0005
LONGEST_PAUSE_S = 0.2
LOOK_S = 1.0  # how often a rank that waits says that it lives, and looks whether the others do
SILENT_S = 15.0  # a process on another kernel that gives no sign for so long is dead: as a silent machine is
HEAR_S = 1.0
MISMATCH_HEAR_S = 4.0
"""How long rank 0, which mostly has the store, lets the others read there why the group failed; the second
where they are still to come."""
CLAIM_S = 4.0  # how long a second claimant of a rank waits for a sign of a first one on another kernel
# how soon a rank says who is missing, and how often later on
REPORT_S = 5.0
LONGEST_REPORT_S = 30.0
# when a rank that waits looks for what the others may be doing instead
FIRST_ASK_S = 2.0
ASK_S = 5.0
LOOKS_PER_S = 20_000  # most that all ranks together ask of the store: large groups look less often
_CONTEXT = "frogzmq 2026 v1 group id"

StoreRecord = dict[str, Any]


class Meeting(NamedTuple):
    """What a rank knows afterwards: the group's id (hex) and its members, by rank."""

    gid: str
    members: list[Member]


class Liveness:
    """What this machine's peer knows of other processes; here: nothing."""

    def gone(self) -> Mapping[int, str]:
        """Members that have left the world or its job, and how; by rank in the group."""
        return {}

    def at_work(self, pid: int) -> bool:
        """Whether a process of this machine takes part in any group."""
        return False


def meet(
    store: Store,
    name: str,
    rank: int,
    size: int,
    who: Identity,
    timeout_s: float,
    ranks: Sequence[int],
    liveness: Liveness | None,
    offer: Callable[[Meeting], Any],
) -> tuple[Meeting, Any]:
    """Publish this rank and wait for all others; return what ``offer`` did for the group that came about.

    ``offer`` gives this rank's word to its peer that it joins a group; its ``leave`` takes that back.

    ``ranks``: the group's members as the whole job numbers them. torch counts names per process, so groups of
    other members may bear the same name where not every rank makes every group.

    ``DuplicateIdentity`` where another living process has claimed ``rank`` (within 5 s, naming it);
    ``VersionMismatch`` where a rank speaks another protocol; ``RankLost`` where one died meanwhile;
    ``DeadlineExceeded`` after ``timeout_s``, naming who is missing; ``Mismatch`` where ranks wait for each
    other in different groups (within 20 s).
    """
    here = ThisProcess()
    member = Member(rank=rank, pid=here.pid, host=here.host, who=who)
    record = {"member": member.model_dump(mode="json"), "software": own()}
    offers: list[tuple[Meeting, Any]] = []

    def all_here(session: str, records: dict[int, StoreRecord]) -> Any:
        compare(name, rank, records)
        try:
            members = [Member.model_validate_json(json.dumps(records[r]["member"])) for r in range(size)]
        except (KeyError, ValueError) as error:
            raise errors.WireError(
                f"group {name!r}: the store holds a malformed member record: {error}"
            ) from None
        met = Meeting(blake3(session.encode(), derive_key_context=_CONTEXT).hexdigest(16), members)
        offers.append((met, offer(met)))
        return offers[-1][1]

    # The part of the store that belongs to one group, whatever it is called on each rank. With
    # ``use_local_synchronization`` torch names a group by its members and by how many groups the process has
    # had, which need not be equal on all. So such groups are told apart by their members alone, and by their
    # order: the second group of some members on one rank is the second on all.
    scope = f"{'group' if is_hashed(name) else name} of {_members(ranks)}" if ranks else "world"
    part = PrefixStore(f"frogzmq {scope}", world_store(store, ranks) or store)
    with DeadlockCheck(store, name, ranks, rank, here.token) as deadlock:
        checks = FirstReleaseCheck(store, name, ranks, rank, record), deadlock
        RankMeeting(part, name, rank, size, record, here, all_here, checks, liveness).run(timeout_s)
    return offers[-1]


_told_at = 0.0  # when this process last ended a meeting, since the boot: what was dead by then is no news


class RankMeeting:
    """One rank's way through the generations of a group (see the module), until one is formed."""

    def __init__(
        self,
        store: Store,
        name: str,
        rank: int,
        size: int,
        record: StoreRecord,
        here: ThisProcess,
        all_here: Callable[[str, dict[int, StoreRecord]], Any],
        checks: Sequence[DeadlockCheck | FirstReleaseCheck] = (),
        liveness: Liveness | None = None,
    ) -> None:
        self._keys = Keys(store)
        self._name = name
        self._rank = rank
        self._size = size
        self._record = record
        self._here = here
        self._checks = checks
        self._liveness = liveness or Liveness()
        self._all_here = all_here  # called with the name of the group to be, and with every rank's record
        self._offered: Any = None
        self._since = max(here.begun, _told_at)
        self._number = 0
        self._claimed = self._agreed = self._looked = False
        self._dead_here = 0  # how many who held a rank when the generation ended are known to be dead
        self._lived = False  # the generation was seen to be open: how it ends concerns this rank
        self._claims: dict[int, StoreRecord] = {}  # who has which rank in this generation, as far as seen
        self._awaited: set[int] = set()  # ranks not there yet when this one looked: who comes is no leftover
        self._pulses: dict[tuple[int, int], tuple[str, float, bool]] = {}
        """Last sign of life by generation and rank, when it came, and whether another had come before."""
        self._met: set[int] = set()  # ranks that were here in any generation: they may be on their way
        self._quit: dict[int, StoreRecord] = {}
        """Ranks that gave up waiting, and with what words: they may try again as long as they live."""

    def run(self, timeout_s: float) -> None:
        """Return when a group is formed with this rank in it: the last that ``all_here`` was told of."""
        global _told_at
        now = self._here.clock()
        self._timeout_s = timeout_s
        self._deadline = now + timeout_s
        self._beat_at = self._look_at = now + LOOK_S / 4
        self._ask_at = now + FIRST_ASK_S
        self._report_at = now + REPORT_S
        self._report_s = REPORT_S
        self._number = self._keys.add("generation", 0)
        try:
            while not self._generation():
                self._number += 1
        except errors.FrogError as error:
            if not isinstance(error, errors.DeadlineExceeded):
                self._let_hear(to_come=isinstance(error, errors.Mismatch))
            raise
        finally:
            _told_at = self._here.uptime()

    def _let_hear(self, *, to_come: bool) -> None:
        """The store ends with the process that has it, and the others are to read there what happened."""
        try:
            heard = self._keys.add(self._key("heard"), 1)
            until = self._here.clock() + (MISMATCH_HEAR_S if to_come else HEAR_S)
            while self._rank == 0 and self._claimed and self._here.clock() < until:
                here = self._keys.add(self._key("here"), 0) - self._dead_here
                if heard >= (self._size if to_come else here):
                    return
                self._here.sleep(LONGEST_PAUSE_S / 10)
                heard = self._keys.add(self._key("heard"), 0)
        except RuntimeError as problem:  # it is gone already
            logger.debug("group %r: the store is gone: %s", self._name, problem)

    def _key(self, *parts: object) -> str:
        return "/".join(map(str, (self._number, *parts)))

    # ------------------------------------------------------------------ one generation
    def _generation(self) -> bool:
        """Take part in the current generation; True where the group is formed."""
        self._claims = {}
        self._awaited = set()
        self._claimed = self._agreed = self._lived = formed = False
        why = "the group did not come about"
        try:
            formed = self._claim() and self._wait()
        except BaseException as error:
            why = reason_of(error)
            if not isinstance(error, RuntimeError) or isinstance(error, errors.FrogError):
                formed = self._claimed and self._leave(error)
                if not formed:
                    raise
            elif self._agreed:  # who has the store was done with the group before this rank had looked again
                formed = True
            else:
                master = f"rank 0 ({_process(self._claims[0])})" if 0 in self._claims else "rank 0"
                raise errors.RankLost(
                    f"the store by which the ranks of group {self._name!r} meet is gone, and so is who has "
                    f"it, the launcher or {master}: {str(error).partition(chr(10))[0]}"
                ) from None
        finally:
            if self._offered is not None and not formed:
                self._offered.leave(False, why)
            self._offered = None
        return formed

    def _claim(self) -> bool:
        """Claim this rank, which no other living process may have; False where the generation has ended."""
        mine = self._record | {"token": self._here.token, "life": self._here.life(), "size": self._size}
        holder = self._keys.put(self._key(self._rank), mine)
        self._claimed = holder == mine
        if self._claimed:
            if self._keys.add(self._key("here"), 1) >= self._size:  # more: a larger start has left claims
                self._keys.put(self._key("all"), secrets.token_hex(16))
            return True
        until = self._here.clock() + CLAIM_S
        pause = FIRST_PAUSE_S
        while self._keys.look(self._key("end")) is None:
            lives = holder["token"] != self._here.token and self._lives(self._rank, holder)
            if lives:
                raise self._taken(holder)
            if lives is False or self._here.clock() >= until:
                self._end({"text": f"{_process(holder)} had rank {self._rank} and is gone"})
                break
            self._here.sleep(pause)
            pause = min(1.5 * pause, LONGEST_PAUSE_S)
        return False

    def _taken(self, holder: StoreRecord) -> errors.DuplicateIdentity:
        return errors.DuplicateIdentity(
            f"rank {self._rank} of group {self._name!r} belongs to {_process(holder)}; process "
            f"{self._here.pid} on host {_machine(self._record)} claims it too. Give each process its own "
            "rank (RANK, or the rank argument)"
        )

    def _wait(self) -> bool:
        pause = FIRST_PAUSE_S
        while True:
            session = None if self._agreed else self._keys.look(self._key("all"))
            if session is not None and self._everybody():
                self._offered = self._all_here(session, self._claims)
                self._agreed = True
                pause = FIRST_PAUSE_S
                if self._keys.add(self._key("yes"), 1) == self._size:
                    return self._ended(self._end({"formed": True}))
            end = self._keys.look(self._key("end"))
            if end is not None:
                return self._ended(end)
            self._lived = True
            now = self._here.clock()
            if now >= self._deadline:
                self._read_claims()
                raise self._late()
            if now >= self._beat_at:
                self._keys.set(self._key(self._rank, "beat"), str(self._here.uptime()))
                self._beat_at = now + LOOK_S
            if now >= self._look_at:
                self._look()
            self._here.sleep(max(0.0, min(pause, self._deadline - now)))
            pause = min(1.5 * pause, LONGEST_PAUSE_S / 10 if self._agreed else LONGEST_PAUSE_S)

    def _everybody(self) -> bool:
        """Read every rank's claim; False where somebody of another size has one or has counted."""
        keys = [self._key(rank) for rank in range(self._size)]
        if not self._keys.has(keys):
            return False
        self._claims = dict(enumerate(self._keys.read(keys)))
        self._compare_sizes()
        return all(claim["size"] == self._size for claim in self._claims.values())

    def _compare_sizes(self) -> None:
        """``Mismatch`` where a living process has another size; a dead one is left of another start."""
        for rank, record in self._claims.items():
            if record["size"] != self._size and self._lives(rank, record):
                raise self._sizes(f"{record['size']} for rank {rank} ({_process(record)})")

    def _sizes(self, theirs: str) -> errors.Mismatch:
        return errors.Mismatch(
            f"group {self._name!r}: the world size is {self._size} for {self._me()} and {theirs}; give all "
            "ranks the same one (WORLD_SIZE, or the world_size argument)"
        )

    def _me(self) -> str:
        return f"rank {self._rank} (process {self._here.pid} on host {_machine(self._record)})"

    # ---------------------------------------------------------------------- its outcome
    def _end(self, outcome: StoreRecord) -> StoreRecord:
        """End the generation with ``outcome``, unless it has ended; return how it did."""
        said = {"kernel": self._here.kernel, "at": self._here.uptime(), "by": self._here.token, **outcome}
        end: StoreRecord = self._keys.put(self._key("end"), said)
        if end == said:
            self._keys.add("generation", 1)  # so that who comes later need not go through all
        return end

    def _ended(self, end: StoreRecord) -> bool:
        """Whether the group is formed. Raise what ended the generation, if it concerns this rank."""
        if end.get("formed"):
            if self._claimed and not self._agreed:  # the others count fewer ranks than there are
                raise self._sizes("another one for others")
            return self._claimed
        self._dead_here = int("dead" in end)
        if end.get("code") and (self._lived or self._is_news(end)):
            if "quit" not in end:
                raise errors.from_code(end["code"], end["text"])
            self._quit[end["quit"]] = end
            self._met.add(end["quit"])
        return False

    def _is_news(self, sign: Mapping[str, Any]) -> bool:
        """Whether something happened on this kernel since this process began, or was last told."""
        return bool(sign["kernel"]) and sign["kernel"] == self._here.kernel and sign["at"] >= self._since

    def _leave(self, error: BaseException) -> bool:
        """This rank stops waiting: tell the others. True where the group was formed before, and it stays."""
        if isinstance(error, errors.FrogError):
            outcome: StoreRecord = {"code": type(error).__name__, "text": str(error)}
            if isinstance(error, errors.DeadlineExceeded):  # it may try again
                outcome |= {"quit": self._rank, "life": self._here.life()}
        else:
            text = f"{self._me()} stopped while group {self._name!r} formed: {reason_of(error)}"
            outcome = {"code": "RankLost", "text": text}
        try:
            end = self._end(outcome)
        except Exception as problem:  # a store that is gone is the error already
            logger.debug("group %r: cannot tell the others why this rank leaves: %s", self._name, problem)
            return False
        return bool(end.get("formed")) and self._agreed and isinstance(error, errors.FrogError)

    # ------------------------------------------------------------------------ the others
    def _look(self) -> None:
        """See whether the others live, and say now and then who is missing."""
        if self._number and not self._looked:
            self._look_back()
        self._looked = True
        self._read_claims()
        self._compare_sizes()
        gone = {rank: text for rank, text in self._liveness.gone().items() if rank != self._rank}
        if gone or self._here.clock() >= self._ask_at:
            self._ask_at = self._here.clock() + ASK_S
            for check in self._checks:  # first: whoever left may have left for that reason
                check.look(self._missing())
        for rank, text in gone.items():
            raise errors.RankLost(f"rank {rank} of group {self._name!r} will not come: {text}")
        for rank, record in self._claims.items():
            if rank != self._rank and self._lives(rank, record) is False:
                self._dead(rank, record)
                return
        for rank, end in self._quit.items():
            if rank not in self._claims and self._here.lives(end["life"]) is False:
                raise errors.from_code(
                    end["code"], f"{end['text']} (as rank {rank} found, whose process has ended)"
                )
        now = self._here.clock()
        self._look_at = now + max(LOOK_S, self._size * self._size / LOOKS_PER_S)
        if now >= self._report_at:
            self._report_s = min(2 * self._report_s, LONGEST_REPORT_S)
            self._report_at = now + self._report_s
            logger.warning(
                "group %r: waiting for %s (%d of %d are here)%s",
                self._name,
                _ranks(self._missing()),
                len(self._claims),
                self._size,
                self._quitters(),
            )

    def _read_claims(self) -> None:
        for rank in range(self._size):
            record = self._claims.get(rank) or self._keys.look(self._key(rank))
            if record is None:
                self._awaited.add(rank)
            else:
                self._claims[rank] = record
                self._met.add(rank)

    def _lives(self, rank: int, record: StoreRecord) -> bool | None:
        """Whether who claimed a rank lives; None: there was no sign of it yet."""
        lives = self._here.lives(record["life"])
        if lives is not None:
            return lives
        now = self._here.clock()
        key = (self._number, rank)
        beat = self._keys.look(self._key(rank, "beat")) or ""
        last, at, heard = self._pulses.get(key, (beat, now, False))
        if beat != last:
            last = beat
            at = now
            heard = True
        self._pulses[key] = last, at, heard
        return False if now - at >= SILENT_S else heard or None

    def _dead(self, rank: int, record: StoreRecord) -> None:
        """Somebody who was here is dead: that ends the generation, and the wait if it is news."""
        life = dict(record["life"])
        if self._here.lives(life) is None:
            news = self._pulses[self._number, rank][2] or rank in self._awaited
        else:
            life["at"] = max(life["at"], float(self._keys.look(self._key(rank, "beat")) or 0))
            news = self._is_news(life)
        text = f"rank {rank} ({_process(record)}) died while group {self._name!r} formed"
        outcome = {"code": "RankLost", "text": text} if news else {"text": f"{text}, before the others came"}
        self._end(outcome | {"dead": rank})
        self._met.discard(rank)

    def _look_back(self) -> None:
        """Who comes late sees how the generation before this one ended, and who has this rank there."""
        before = f"{self._number - 1}/"
        end = self._keys.look(f"{before}end") or {}
        if not end.get("formed"):
            if end.get("code") and "quit" not in end and self._is_news(end):
                raise errors.from_code(end["code"], end["text"])
            return
        holder = self._keys.look(f"{before}{self._rank}")
        if holder is None or holder["token"] == self._here.token:
            return
        if self._here.lives(holder["life"]) and self._liveness.at_work(int(holder["life"]["pid"])):
            raise self._taken(holder)

    def _missing(self) -> list[int]:
        """Who never came; or, where everybody did once, who is not here now."""
        ranks = range(self._size)
        return [r for r in ranks if r not in self._met] or [r for r in ranks if r not in self._claims]

    def _quitters(self) -> str:
        ranks = [rank for rank in self._quit if rank not in self._claims]
        return f"; {_ranks(ranks)} had been here and gave up" if ranks else ""

    def _late(self) -> errors.DeadlineExceeded:
        missing = self._missing()
        others = "".join(check.others(missing) for check in self._checks)
        return errors.DeadlineExceeded(
            f"group {self._name!r} of {self._size} ranks was not complete after {self._timeout_s:g} s "
            f"(timeout): missing {_ranks(missing)}; each must call init_process_group (or new_group) with "
            f"this store, and reach it{self._quitters()}{others}"
        )


class Keys:
    """JSON values in a store of torch's, of any kind, none of whose calls here waits for another rank."""

    def __init__(self, store: Store) -> None:
        self._store: Any = store  # torch's stubs lack some calls

    def add(self, key: str, amount: int) -> int:
        return int(self._store.add(key, amount))

    def set(self, key: str, value: object) -> None:
        self._store.set(key, json.dumps(value))

    def put(self, key: str, value: Any) -> Any:
        """Write ``value`` where nothing stands; return what stands there then."""
        text = json.dumps(value)
        try:
            return json.loads(self._store.compare_set(key, "", text))
        except RuntimeError as error:
            if "Not implemented" not in str(error):
                raise
        if self.add(f"{key}/taken", 1) == 1:  # a store written in Python that cannot compare
            self._store.set(key, text)
        return json.loads(self._store.get(key))

    def look(self, key: str) -> Any:
        """The value, or None where there is none."""
        return json.loads(self._store.get(key)) if self.has([key]) else None

    def has(self, keys: list[str]) -> bool:
        return bool(self._store.check(keys))

    def read(self, keys: list[str]) -> list[Any]:
        several = self._store.has_extended_api()
        return [*map(json.loads, self._store.multi_get(keys) if several else map(self._store.get, keys))]


# ------------------------------------------------------------------------- processes and their lives
_token = ("", 0)


class ThisProcess:
    """This process and its clocks, and whether others live; tests play many of them in one process.

    A process on the same kernel is looked at: its number, and when it started, as numbers come again. Of
    others only the signs count that they leave in the store while they wait.
    """

    def __init__(self) -> None:
        global _token
        self.pid = os.getpid()
        self.host = socket.gethostname()[:256]
        if _token[1] != self.pid:
            _token = (secrets.token_hex(8), self.pid)
        self.token = _token[0]  # tells the process from an earlier one with the same number
        self.kernel, self.started = _kernel(), _started(self.pid)

    def life(self) -> dict[str, Any]:
        """What others need to tell whether this process lives. ``at``: when it said so, since the boot."""
        return {"pid": self.pid, "started": self.started, "kernel": self.kernel, "at": self.uptime()}

    def lives(self, life: Mapping[str, Any]) -> bool | None:
        """Whether the process with that ``life`` lives; None: it runs on another kernel, or is hidden."""
        if not self.kernel or life.get("kernel") != self.kernel:
            return None
        started = _started(int(life["pid"]))
        return None if started < 0 else started == life["started"]

    @property
    def begun(self) -> float:
        """When this process began, in seconds since the boot."""
        return max(0, self.started) / os.sysconf("SC_CLK_TCK")

    def uptime(self) -> float:
        """Seconds since the boot, equal for all processes of a kernel."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def clock(self) -> float:
        """For patience: stands still while the machine sleeps."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        """Any signal ends it, if its handler raises."""
        time.sleep(seconds)


@cache
def _kernel() -> str:
    """The boot and the space of process numbers; empty where they cannot be known."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return f"{file.read().strip()} {os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""


def _started(pid: int) -> int:
    """When a process started, in ticks since the boot; 0: there is none (any more); -1: it cannot be seen."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # its name may hold anything
        return 0 if fields[0] in (b"Z", b"X") else int(fields[19])
    except FileNotFoundError:
        pass
    except (OSError, IndexError, ValueError):
        return 0  # it ended while it was read
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return 0
    except OSError:
        pass
    return -1


# --------------------------------------------------------------------------- releases that differ
_told: set[str] = set()


def own() -> dict[str, Any]:
    """The software of this rank, as others read it where they meet, before any peer is dialled."""
    return {
        "protocol": messages.PROTOCOL,
        "frogzmq": frogzmq.__version__,
        "torch": str(torch.__version__),
        "python": platform.python_version(),
    }


def compare(name: str, rank: int, records: Mapping[int, Mapping[str, object]]) -> None:
    """Look at what every rank has published (``software`` in its record), seen from ``rank``.

    ``VersionMismatch`` where one speaks another protocol; it names that rank, its host and releases.
    Different torch or Python releases work together, and rank 0 says so, once for each mixture.
    """
    every = {r: _dict(records[r].get("software")) for r in sorted(records)}
    texts = {
        r: ", ".join(f"{each} {str(software.get(each, '?'))[:40]}" for each in ("frogzmq", "torch", "python"))
        for r, software in every.items()
    }
    mine = every[rank].get("protocol")
    for r, software in every.items():
        theirs = software.get("protocol")
        if theirs != mine:
            who = (
                f"rank {r} of group {name!r} on host {_machine(records[r])} ({texts[r]}; here {texts[rank]})"
            )
            raise errors.VersionMismatch(int(mine or 0), theirs if isinstance(theirs, int) else 0, who)
    if rank == 0 and len(set(texts.values())) > 1:
        having = {text: [r for r in texts if texts[r] == text] for text in texts.values()}
        mixture = "; ".join(f"{text} on {_ranks(ranks)}" for text, ranks in having.items())
        if mixture not in _told:
            _told.add(mixture)
            logger.warning("group %r: ranks run different releases, which works: %s", name, mixture)


def _dict(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


class FirstReleaseCheck:
    """Ranks of the first release meet in other keys of the store: each side is to hear of the other."""

    def __init__(self, store: Store, name: str, ranks: Sequence[int], rank: int, record: StoreRecord) -> None:
        self._keys = Keys(PrefixStore(f"of {_members(ranks)}", store) if ranks else store)
        self._name = name
        self._rank = rank
        self._mine = dict(record, software=dict(record["software"], protocol=max(2, messages.PROTOCOL)))
        self._told = False

    def look(self, missing: Iterable[int]) -> None:
        """``VersionMismatch`` where one of the ranks that are missing waits as ranks of that release do.

        This rank says who it is where they look, with a number by which they refuse it.
        """
        if not self._told:
            self._told = True
            self._keys.set(f"rank/{self._rank}/1", self._mine)
        for rank in missing:
            theirs = self._keys.look(f"rank/{rank}/1") or {}
            member = _dict(theirs.get("member"))
            here = member.get("host") == self._mine["member"]["host"]
            left_over = here and not os.path.exists(f"/proc/{member.get('pid')}")
            if _dict(theirs.get("software")).get("protocol") == 1 and not left_over:
                compare(self._name, self._rank, {self._rank: self._mine, rank: theirs})

    def others(self, missing: Iterable[int]) -> str:
        return ""


# --------------------------------------------------------- ranks that wait for each other in different groups
_LAYERS = 2  # prefixes that torch puts around the world's store: name and device; a group adds its name

_lock = forks.lock()
_waiting = 0  # groups that this process waits for


@forks.in_child
def _wait_for_none() -> None:
    global _waiting
    _waiting = 0


class DeadlockCheck:
    """Finds ranks that make their groups in different orders, and tells both what each asked for.

    A rank that waits long for the others of a group writes into the store for whom it waits, and looks what
    those wait for meanwhile. Nothing is written or read while groups form as fast as they should.

    ``ranks`` are the group's members as the whole job numbers them, or none; ``token`` names this process.
    """

    def __init__(self, store: Store, name: str, ranks: Sequence[int], rank: int, token: str) -> None:
        world = world_store(store, ranks) if ranks else None
        self._keys = Keys(world) if world is not None else None
        # Of groups that their members make alone, torch's names differ from rank to rank.
        self._alone = is_hashed(name)
        self._group = f"{'group' if self._alone else f'group {name!r}'} of ranks {list(ranks)}"
        self._ranks = ranks
        self._me = ranks[rank] if ranks else rank
        self._token = token
        self._beat = 0
        self._seen: dict[int, int] = {}

    def __enter__(self) -> DeadlockCheck:
        global _waiting
        with _lock:
            _waiting += 1
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        global _waiting
        with _lock:
            _waiting -= 1
        if self._beat and kind is None:
            self._write([])

    def look(self, missing: Iterable[int]) -> None:
        """Say for whom this rank waits; ``Mismatch`` where one of them waits for this one elsewhere."""
        if self._keys is None:
            return
        waited = [self._ranks[rank] for rank in missing]
        self._beat += 1
        self._write(waited)
        for rank, ask in self._read(waited):
            if self._me not in ask["missing"]:
                continue
            # Alive and still at it: it wrote again since this rank looked before. Or it has seen it already.
            again = self._seen.get(rank, ask["beat"]) != ask["beat"]
            self._seen[rank] = ask["beat"]
            alone = _waiting == 1 and ask["open"] == 1  # threads may make groups in any order
            if (again and alone) or ask["against"] == [self._token, self._group]:
                self._write(waited, [ask["token"], ask["group"]])
                advice = "" if self._alone else ", or with use_local_synchronization=True"
                raise errors.Mismatch(
                    f"ranks make groups in different orders: rank {self._me} waits in {self._group} for "
                    f"rank {rank}, which waits in {ask['group']} for rank {self._me}; all ranks must call "
                    f"new_group for the same groups in the same order{advice}"
                )

    def others(self, missing: Iterable[int]) -> str:
        asks = self._read([self._ranks[rank] for rank in missing] if self._keys is not None else [])
        return "".join(
            f"; rank {rank} of the job waits in {ask['group']} for ranks {ask['missing']}"
            for rank, ask in asks
        )

    def _write(self, missing: Sequence[int], against: Sequence[str] = ()) -> None:
        assert self._keys is not None
        record = {
            "group": self._group,
            "missing": missing,
            "beat": self._beat,
            "open": _waiting,
            "token": self._token,
            "against": against,
        }
        self._keys.set(f"frogzmq asks/{self._me}", record)

    def _read(self, ranks: Iterable[int]) -> list[tuple[int, StoreRecord]]:
        """What those of ``ranks`` say that wait in another group."""
        asks = [(rank, self._keys.look(f"frogzmq asks/{rank}")) for rank in ranks if self._keys is not None]
        return [(rank, ask) for rank, ask in asks if ask and ask["missing"] and ask["group"] != self._group]


def is_hashed(name: str) -> bool:
    """Whether torch has made a group's name from its members (a SHA-1), and not by counting."""
    return len(name) == 40 and not set(name) - set("0123456789abcdef")


def world_store(store: Store, ranks: Sequence[int]) -> Store | None:
    """The store that the world was made with, and all its groups share; ``ranks``: those of a group in it."""
    for _ in range(_LAYERS + bool(ranks)):
        inner = getattr(store, "underlying_store", None)
        if inner is None:
            return None
        store = inner
    return store


def _members(ranks: Sequence[int]) -> str:
    """Members as part of a key: a digest where there are many."""
    members = ",".join(map(str, ranks))
    return members if len(members) <= 60 else blake3(members.encode()).hexdigest(16)


def _process(record: StoreRecord) -> str:
    return f"process {record.get('member', {}).get('pid')} on host {_machine(record)}"


def _machine(record: Mapping[str, object]) -> str:
    """The name that commands know a rank's machine by; its host name if the record has no other."""
    member = _dict(record.get("member"))
    return str(_dict(member.get("who")).get("name") or member.get("host", "?"))


def _ranks(ranks: Iterable[int]) -> str:
    """``rank 2``, ``ranks 2, 3``; long lists are cut."""
    numbers = sorted(ranks)
    more = f" and {len(numbers) - 20} more" if len(numbers) > 20 else ""
    return f"rank{'s' * (len(numbers) != 1)} {', '.join(map(str, numbers[:20]))}{more}"
