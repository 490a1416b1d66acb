"""``frogzmq run``: the same command on each machine, in any order, and a job begins when all are there."""

from __future__ import annotations

import ctypes
import itertools
import json
import math
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import IO, Any, BinaryIO, NamedTuple

from frogzmq.cli.query import PeerQuery
from frogzmq.client.client import Client
from frogzmq.client.jobs import job_name
from frogzmq.client.script import command_digest, describe_difference
from frogzmq.config import environment, locate_runtime_dir, store_variable
from frogzmq.core.connections.contact import host_of
from frogzmq.core.jobs.kv_store import owner_of
from frogzmq.errors import FrogError
from frogzmq.types import PeerId
from frogzmq.wire.limits import VALUE_BYTES
from frogzmq.wire.local import JobFormed, JobJoin, JobNews
from frogzmq.wire.messages import StoreCall, StoreOp

# ----------------------------------------------------------------------------------------------------
# Who slowed a job down, in a line at its end: from what each machine's peer says of its own ranks.
# Only a rank's own machine knows when it called; elsewhere its uplink looks like the rank
# (``core.collectives.stragglers``).

NOTABLE = 0.2  # a rank is named if it was waited for during so much more of the time than the median rank
LEAST_S = 1.0  # less than this in all is not worth a word
NAMED = 4


class Straggler(NamedTuple):
    """For which part of the time a rank, on ``machine``, was waited for."""

    rank: int
    machine: str
    share: float


def own_shares(
    snapshot: Mapping[str, Any], job: str, ranks: Collection[int], world: int, since: float
) -> dict[int, float]:
    """For which part of the time each of ``ranks`` was waited for, by its own peer's snapshot.

    Of the job's groups that began after ``since`` (monotonic clock) and have all ``world`` ranks, so that
    numbers mean the same, the one with the most operations speaks for it.
    """
    groups = [
        group
        for group in [*snapshot["past_groups"], *snapshot["groups"]]
        if group["job"] == job and group["size"] == world and (group["waits"]["began_at"] or 0.0) >= since
    ]
    return {
        rank: round(row["share"], 3)
        for busiest in sorted(groups, key=lambda group: -group["ops_done"])[:1]
        for row in busiest["waits"]["for"]
        for rank in row["ranks"]
        if row["local"] and row["waited_s"] >= LEAST_S and rank in ranks
    }


def slowest(rows: Sequence[Straggler]) -> str:
    """``the others waited for rank 1 on b during 71 % of the time``; empty where no rank stands out."""
    ordered = sorted(rows, key=lambda row: (-row.share, row.rank))
    late = [row for row in ordered if row.share >= ordered[len(ordered) // 2].share + NOTABLE]
    if not late:
        return ""
    named = [f"rank {row.rank} on {row.machine} during {100 * row.share:.0f} %" for row in late[:NAMED]]
    more = f" and for {len(late) - NAMED} more ranks" if len(late) > NAMED else ""
    return f"the others waited for {', '.join([f'{named[0]} of the time', *named[1:]])}{more}"


# ----------------------------------------------------------------------------------------------------
# The ranks that a launcher has started on this machine: their output, line by line, and how they end.

PR_SET_PDEATHSIG = 1
MAX_LINE = 64 << 10  # a longer piece of output without an end of line is printed in parts
_libc = ctypes.CDLL(None)


def _die_with_launcher() -> None:
    """In the child: the kernel ends it if the launcher dies, however that happens."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


class RankProcess:
    """One rank, in a process group of its own: a signal reaches what it has started, too."""

    def __init__(self, rank: int, command: Sequence[str], env: Mapping[str, str]) -> None:
        self.rank = rank
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=dict(env),
            process_group=0,
            preexec_fn=_die_with_launcher,  # noqa: PLW1509  # no threads run yet
        )
        self.ended_by_us = self._cleared = False

    def code(self) -> int | None:
        """Its exit code, minus the signal's number where one ended it; None while it runs.

        A rank that failed takes what it had started with it.
        """
        code = self.process.poll()
        if code and not self._cleared:
            self.send(signal.SIGKILL)  # at once: later its number may be somebody else's
        self._cleared = code is not None
        return code

    def send(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def describe(self) -> str:
        code = self.process.returncode
        if not code:
            return "still runs" if code is None else "done"
        text = f"killed by {signal.Signals(-code).name}" if code < 0 else f"exited with code {code}"
        return f"{text} (ended by the launcher)" if self.ended_by_us else text


class RankProcesses:
    """All ranks of this machine; ``step`` prints what they say and waits for news of them."""

    def __init__(self, prefix_width: int) -> None:
        self.all: list[RankProcess] = []
        self._selector = selectors.DefaultSelector()
        self._rest: dict[int, bytes] = {}
        self._width = prefix_width

    def start(self, rank: int, command: Sequence[str], env: Mapping[str, str]) -> None:
        self.all.append(RankProcess(rank, command, env))
        process = self.all[-1].process
        for pipe, target in ((process.stdout, sys.stdout), (process.stderr, sys.stderr)):
            assert pipe is not None
            os.set_blocking(pipe.fileno(), False)
            prefix = f"[{rank:>{self._width}}] ".encode()
            self._selector.register(pipe, selectors.EVENT_READ, (prefix, target.buffer))

    @property
    def running(self) -> list[RankProcess]:
        return [one for one in self.all if one.code() is None]

    def step(self, timeout_s: float) -> None:
        if not self._selector.get_map():
            time.sleep(timeout_s)
            return
        for key, _ in self._selector.select(timeout_s):
            self._read(key.fileobj, *key.data)  # type: ignore[arg-type]  # a pipe
        sys.stdout.flush()

    def _read(self, pipe: IO[bytes], prefix: bytes, target: BinaryIO) -> None:
        fd = pipe.fileno()
        try:
            data = os.read(fd, MAX_LINE)
        except BlockingIOError:
            return
        text = self._rest.pop(fd, b"") + data
        if not data:
            self._selector.unregister(pipe)
            pipe.close()
            text += b"\n" if text else b""
        *lines, rest = text.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n")
        if len(rest) >= MAX_LINE:
            lines = [*lines, rest]
            rest = b""
        if rest:
            self._rest[fd] = rest
        target.write(b"".join(prefix + line + b"\n" for line in lines))
        target.flush()

    def drain(self, timeout_s: float) -> None:
        """Print what ended ranks have left; a process that they left behind may hold a pipe open."""
        until = time.monotonic() + timeout_s
        while self._selector.get_map() and time.monotonic() < until:
            self.step(0.05)

    def signal(self, number: int, *, by_us: bool = False) -> None:
        for one in self.running:
            one.ended_by_us |= by_us
            one.send(number)

    def close(self) -> None:
        self.signal(signal.SIGKILL, by_us=True)
        for one in self.all:
            one.process.wait()
        self._selector.close()


# ----------------------------------------------------------------------------------------------------
# ``frogzmq run``: the same command on each machine, in any order, and a job begins when all are there.
# The launchers meet by their machines' peers and speak to each other by the job's own store: ``failed`` has
# the first thing that went wrong anywhere, ``end/N/...`` what became of the ranks of launcher N.

OWN_WORDS_S = 2.0  # when a rank fails, the others notice by themselves and say so; then they are ended
TERM_S = 2.0  # between an interrupt, SIGTERM and SIGKILL
STEP_S = 0.1
REPORT_S = 30.0
OUTCOMES_S = 10.0  # how long to say what became of the ranks here may take
GIVE_UP_S = 15.0  # how long after a failure to wait for what became of the others' ranks: they are ended in 5
SCRIPT_TIMEOUT_S = 10.0  # for the other launchers' script digests; then the job starts without the check
INTERRUPTED = 130
FAILED = "failed"
RankOutcome = tuple[int, str, float]  # a rank, what became of it, the part of the time it was waited for
_ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_SIGNALS = (*_ENDING, signal.SIGUSR1, signal.SIGUSR2)


@dataclass(frozen=True, slots=True)
class LaunchOrder:
    """What to start: ``command`` on ``nproc`` ranks of each of ``nnodes`` machines."""

    command: Sequence[str]
    job: str
    nnodes: int
    nproc: int
    node_rank: int
    timeout_s: float


def say(text: str) -> None:
    print(f"frogzmq run: {text}", file=sys.stderr, flush=True)


def _rank_environment(order: LaunchOrder, runtime: Path | None) -> dict[str, str]:
    threads = max(1, (os.cpu_count() or 1) // order.nproc)
    env = {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": str(threads)} | dict(environment())
    env |= {"LOCAL_WORLD_SIZE": str(order.nproc), "TORCHELASTIC_RUN_ID": order.job}
    if runtime is not None:
        env["FROGZMQ_RUNTIME_DIR"] = os.fspath(runtime.absolute())
    return env


@contextmanager
def _heeding(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    heeded = [number for number in _SIGNALS if signal.getsignal(number) != signal.SIG_IGN]  # as by nohup
    before = {number: signal.signal(number, handler) for number in heeded}
    try:
        yield
    finally:
        for number, former in before.items():
            signal.signal(number, former)


def run_members(order: LaunchOrder, most: int, runtime: Path | None) -> int:
    """Run this machine's members of a team. They meet the others by themselves, and each ends alone."""
    env = _rank_environment(order, runtime) | {"FROGZMQ_NNODES": f"{order.nnodes}:{most}"}
    ranks = RankProcesses(prefix_width=len(str(order.nproc - 1)))
    kill_at = math.inf
    signals: deque[int] = deque()
    with _heeding(lambda number, _: signals.append(number)), closing(ranks):
        for local in range(order.nproc):
            ranks.start(local, order.command, env | {"LOCAL_RANK": str(local)})
        while ranks.running and time.monotonic() < kill_at:
            ranks.step(STEP_S)
            if signals:
                ranks.signal(signals[0])
                if signals.popleft() in _ENDING:
                    kill_at = min(kill_at, time.monotonic() + GIVE_UP_S)
        ranks.drain(1.0)
    for one in ranks.all:
        say(f"process {one.process.pid} of team {order.job!r}: {one.describe()}")
    code = next((one.process.returncode for one in ranks.all if one.process.returncode), 0)
    return INTERRUPTED if kill_at < math.inf else code if code >= 0 else 128 - code


class Interrupted(BaseException):
    """A signal came while the launcher waited for others."""


class Launcher:
    def __init__(self, order: LaunchOrder, runtime: Path | None = None) -> None:
        self.order = order
        self.runtime = runtime
        self.client = Client(runtime)
        self.client.jobs.on_note = say
        self._gone: dict[int, JobNews] = {}  # launchers that have left, by their place in the job
        self.client.jobs.on_news = lambda news: self._gone.update({news.seat: news})
        self._signals: deque[int] = deque()
        self._waiting = True
        self._formed: JobFormed
        self._heard: Callable[[], bytes | None]  # the first thing that went wrong anywhere, if any
        self._cause = ""
        self._code = 0
        self._give_up_at = math.inf

    # ------------------------------------------------------------------------- whole
    def run(self) -> int:
        with _heeding(self._on_signal):
            return self._run()

    def _run(self) -> int:
        began = time.monotonic()
        try:
            self._join()
            self._compare_scripts()
            ranks = RankProcesses(prefix_width=len(str(self._world - 1)))
            try:
                self._start(ranks)
                self._watch(ranks)
            finally:
                ranks.close()
            self._report(ranks, began)
        except Interrupted:
            say("interrupted while it waited")
            self._code = INTERRUPTED
        finally:
            for end in (self.client.jobs.leave, self.client.close):
                end(not self._cause, self._cause or "done")
        return self._code

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if not self._waiting:
            self._signals.append(number)
        elif number in _ENDING:
            raise Interrupted

    def _join(self) -> None:
        order = self.order
        join = JobJoin(
            job=job_name(order.job),
            slots=order.nproc,
            place=order.node_rank,
            low=order.nnodes,
            high=order.nnodes,
            last_call_s=0.0,
            timeout_s=order.timeout_s,
        )
        self._formed = self.client.jobs.join(join)
        machines = self._formed.seats
        self._first = sum(machine.slots for machine in machines[: self._formed.here])
        self._world = sum(machine.slots for machine in machines)
        self._here = machines[self._formed.here].name
        if len(machines) > 1:
            names = ", ".join(machine.name for machine in machines)
            last = self._first + order.nproc - 1
            many = f"ranks {self._first} to {last} are" if order.nproc > 1 else f"rank {self._first} is"
            say(f"job {order.job!r} begins on {names}; {many} here")

    def _compare_scripts(self) -> None:
        """Exchange script digests through the job's store, and warn if they differ."""
        formed = self._formed
        if len(formed.seats) == 1:
            return
        digest = command_digest(self.order.command)
        keys = [f"script/{index}" for index in range(len(formed.seats))]
        try:
            self._call(StoreOp.SET, keys[formed.here], value=digest.encode(), wait_s=SCRIPT_TIMEOUT_S)
            calls = [StoreCall(op=StoreOp.GET, key=key, wait_s=SCRIPT_TIMEOUT_S) for key in keys]
            outcomes = self.client.jobs.store_all(formed.round, calls)
        except FrogError as error:
            say(f"warning: Could not compare the script with the other machines: {error}")
            return
        scripts = [
            (machine.name, outcome.value.decode("ascii", "replace"))
            for machine, outcome in zip(formed.seats, outcomes, strict=True)
        ]
        if text := describe_difference(digest, scripts):
            say(f"warning: {text}")

    # ------------------------------------------------------------------------- ranks
    def _start(self, ranks: RankProcesses) -> None:
        formed = self._formed
        nproc = self.order.nproc
        address = host_of(formed.seats[0].address) or "127.0.0.1"
        if formed.here == 0:
            self._call(StoreOp.SET, "master port", value=str(_free_port()).encode())
        port = int(self._call(StoreOp.GET, "master port"))
        machines = len({machine.peer for machine in formed.seats})
        shared = {
            "WORLD_SIZE": self._world,
            "FROGZMQ_NNODES": machines,
            "GROUP_RANK": formed.here,
            "GROUP_WORLD_SIZE": len(formed.seats),
            "ROLE_WORLD_SIZE": self._world,
            "ROLE_NAME": "default",
            "MASTER_ADDR": address,
            "MASTER_PORT": port,
            "TORCHELASTIC_RESTART_COUNT": 0,
            "TORCHELASTIC_MAX_RESTARTS": 0,
            "TORCHELASTIC_USE_AGENT_STORE": False,
            "FROGZMQ_STORE": store_variable(formed.round, machines, address, port),
        }
        env = _rank_environment(self.order, self.runtime)
        env |= {name: str(value) for name, value in shared.items()}
        for local in range(nproc):
            rank = self._first + local
            own = {"RANK": str(rank), "ROLE_RANK": str(rank), "LOCAL_RANK": str(local)}
            ranks.start(rank, self.order.command, env | own)
        self._waiting = False
        self.client.connection.add_demand()  # news arrive while this thread minds the ranks

    def _watch(self, ranks: RankProcesses) -> None:
        """Until no rank runs here: forward signals, and end all where one fails, here or elsewhere."""
        end_at = kill_at = math.inf
        wait = StoreCall(op=StoreOp.GET, key=FAILED, wait_s=1e9)
        self._heard = self.client.jobs.start(self._formed.round, wait)
        while ranks.running:
            ranks.step(STEP_S)
            now = time.monotonic()
            if self._forward(ranks) or (not self._cause and self._failed_here(ranks)):
                end_at = min(end_at, now + OWN_WORDS_S)
            elif not self._cause and self._failed_elsewhere():
                end_at = now + OWN_WORDS_S
            if now >= end_at:
                ranks.signal(signal.SIGTERM, by_us=True)
                end_at = math.inf
                kill_at = now + TERM_S
            if now >= kill_at:
                ranks.signal(signal.SIGKILL, by_us=True)
        ranks.drain(1.0)
        if not self._cause:
            self._failed_here(ranks)

    def _forward(self, ranks: RankProcesses) -> bool:
        ends = False
        while self._signals:
            number = self._signals.popleft()
            ranks.signal(number)
            if number in _ENDING:
                ends = True
                self._interrupted(number)
        return ends

    def _interrupted(self, number: int) -> None:
        self._code = INTERRUPTED
        self._fail(f"{signal.Signals(number).name} on {self._here}")

    def _failed_here(self, ranks: RankProcesses) -> bool:
        for one in ranks.all:
            code = one.code()
            if code:
                self._code = code if code > 0 else 128 - code
                self._fail(f"rank {one.rank} on {self._here} {one.describe()}")
                return True
        return False

    def _fail(self, cause: str) -> None:
        self._blame(self._cause or cause, self._code)
        with suppress(FrogError):  # they hear of it when this launcher leaves
            first = self._call(StoreOp.COMPARE_SET, FAILED, value=cause.encode()[:4096], wait_s=2.0)
            self._cause = first.decode("utf-8", "replace")
        say(f"{self._cause}: the job ends")

    def _blame(self, cause: str, code: int) -> None:
        """The job has failed; others get a while to say what became of their ranks."""
        self._cause = cause
        self._code = code
        self._give_up_at = min(self._give_up_at, time.monotonic() + GIVE_UP_S)

    def _failed_elsewhere(self) -> bool:
        told = (self._heard() or b"").decode("utf-8", "replace")
        bad = next((news for news in list(self._gone.values()) if not news.clean), None)
        mine = f"{self._here} is gone: "
        if told.startswith(mine):  # it has slept, or was cut off
            told = f"the others went on without this machine: {told.removeprefix(mine)}"
        elif not told and bad is not None:
            told = f"{self._formed.seats[bad.seat].name} is gone: {bad.text}"
        if told:
            self._blame(told, 1)
            say(f"{told}: the job ends")
        return bool(told)

    # --------------------------------------------------------------------------- end
    def _report(self, ranks: RankProcesses, began: float) -> None:
        took = time.monotonic() - began
        shares = self._shares(began)
        rows = [(one.rank, one.describe(), shares.get(one.rank, 0.0)) for one in ranks.all]
        with suppress(FrogError):
            value = json.dumps(rows).encode()[:VALUE_BYTES]
            self._call(StoreOp.SET, self._end_key(self._formed.here), value=value, wait_s=OUTCOMES_S)
        machines = self._formed.seats
        here = self._formed.here
        found = [rows if place == here else self._outcome(place) for place in range(len(machines))]
        if not self._cause:
            self._failed_elsewhere()
        how = f"failed ({self._cause})" if self._cause else "done"
        say(f"job {self.order.job!r} {how} after {took:.0f} s")
        late = []
        for machine, outcomes in zip(machines, found, strict=True):
            for rank, text, share in outcomes:
                print(f"  rank {rank} on {machine.name}: {text}", file=sys.stderr)
                late.append(Straggler(rank, machine.name, share))
        sys.stderr.flush()
        if named := slowest(late):
            say(named)

    def _shares(self, since: float) -> dict[int, float]:
        """For which part of the time each rank here was waited for, as far as this machine's peer knows."""
        ranks = range(self._first, self._first + self.order.nproc)
        try:
            with PeerQuery(locate_runtime_dir(explicit=self.runtime)[0]) as peer:
                return own_shares(peer.snapshot(), self.order.job, ranks, self._world, since)
        except (FrogError, KeyError):  # a peer of another release may not keep the account
            return {}

    def _outcome(self, place: int) -> list[RankOutcome]:
        """What became of another launcher's ranks; waits for it as long as that launcher lives."""
        machine = self._formed.seats[place]
        report_at = time.monotonic() + OUTCOMES_S
        unknown = ""
        while not unknown:
            self._heed_signals()
            try:
                rows = json.loads(self._call(StoreOp.GET, self._end_key(place), wait_s=1.0))
                return [(int(rank), str(text), float(share)) for rank, text, share in rows]
            except (FrogError, ValueError, TypeError) as error:
                if place in self._gone:
                    unknown = self._gone[place].text
                elif "timeout" not in str(error):
                    unknown = str(error)
            now = time.monotonic()
            if now >= self._give_up_at:
                unknown = "nothing was heard of it in time"
            elif now >= report_at:
                report_at = now + REPORT_S
                say(f"the ranks here are done; {machine.name} still works")
        if not self._cause:
            self._blame(f"{machine.name}: {unknown}", 1)
        first = sum(other.slots for other in self._formed.seats[:place])
        return [(rank, unknown, 0.0) for rank in range(first, first + machine.slots)]

    def _heed_signals(self) -> None:
        """While others still work: the first interrupt ends the job, the second the waiting."""
        while self._signals:
            number = self._signals.popleft()
            if number in _ENDING and self._cause:
                self._give_up_at = 0.0
            elif number in _ENDING:
                self._interrupted(number)

    def _end_key(self, place: int) -> str:
        """Where a launcher says what became of its ranks: a key that its own machine has."""
        peers = list(dict.fromkeys(PeerId(machine.peer) for machine in self._formed.seats))
        names = (f"end/{place}/{number}" for number in itertools.count())
        return next(key for key in names if owner_of(key, peers) == self._formed.seats[place].peer)

    def _call(self, op: StoreOp, key: str, value: bytes = b"", wait_s: float = 60.0) -> bytes:
        call = StoreCall(op=op, key=key, value=value, wait_s=wait_s)
        return self.client.jobs.store(self._formed.round, call).value


def _free_port() -> int:
    """A port that nobody listens on here. Nothing of ours will either: scripts may want to."""
    with socket.socket() as sock:
        sock.bind(("", 0))
        return int(sock.getsockname()[1])
