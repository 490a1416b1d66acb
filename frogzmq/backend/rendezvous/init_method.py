"""``frogzmq://JOB?size=N``, and ``env://`` under a launcher of ours: ranks meet with no store to begin with.

``init_process_group("frogzmq", init_method="frogzmq://digits?size=4")`` on four processes, on any machines
whose peers know each other: they agree on who is which rank. A rank that is given is kept to.

With ``size=2:8`` a round begins with as many as are there. Processes that destroy their world and make it
again form the next round, together with those that have come meanwhile.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qs, unquote, urlparse

from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from frogzmq.backend.errors import surface, surfaced
from frogzmq.backend.rendezvous.store import FrogStore
from frogzmq.backend.timeouts import to_seconds
from frogzmq.client.client import Client
from frogzmq.client.jobs import job_name
from frogzmq.config import as_range, environment, store_from_environment
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.wire.limits import MEMBERS
from frogzmq.wire.local import JobJoin

logger = logging.getLogger("frogzmq")

Rendezvous = Iterator[tuple[Store, int, int]]
DEFAULT_TIMEOUT = timedelta(minutes=30)
LAST_CALL_S = 3.0  # with enough processes and room for more: how long to wait for another one
REPORT_S = 5.0  # how soon a rank says that it waits for the master; later on it does so less often
ANSWER_S = 5.0  # most that one try to reach the master may take, after shorter ones: for crowded lines
NAME_S = 10.0  # how long a master's name may be unknown: name servers hiccup

_clients: dict[tuple[int, str], Client] = {}
"""By process and job (or a launcher's round): whose store this process's world was made with."""
_gone: dict[tuple[int, str], dict[int, str]] = {}
"""The same: which ranks have left the job since it began, and how."""
_uses: dict[tuple[int, str], int] = {}
"""How often this process has used a launcher's store for a world of its own."""


def meet_by_name(url: str, timeout: timedelta = DEFAULT_TIMEOUT, **_: Any) -> Rendezvous:
    """torch's handler for ``frogzmq://``; yields the store, this process's rank, and the size."""
    yield _meet(url, timeout)
    raise RuntimeError("frogzmq:// does not support another rendezvous by the same call")


@surfaced()
def _meet(url: str, timeout: timedelta) -> tuple[Store, int, int]:
    parts = urlparse(url)
    query = {name: values[-1] for name, values in parse_qs(parts.query, keep_blank_values=True).items()}
    job = job_name(unquote(parts.netloc + parts.path).strip("/"))
    (low, high), rank = _size(url, query), _number(url, "rank", query.pop("rank", "-1"), -1)
    last_call_s = _last_call(url, query.pop("last_call", None), to_seconds(timeout))
    if query:
        raise ConfigError(f"{url}: unknown {', '.join(query)}; known: size, rank, last_call")
    if low < high and rank >= 0:
        raise ConfigError(f"{url}: with a range of sizes each round deals the ranks anew; give no rank")
    key = (os.getpid(), job)
    before = _clients.pop(key, None)
    if before is not None:
        before.close(True, "its process begins anew")
    client = Client()
    client.jobs.on_note = lambda text: logger.warning("%s", text)
    gone: dict[int, str] = {}
    client.jobs.on_news = lambda news: gone.update({news.seat: news.text})
    request = JobJoin(
        job=job,
        slots=1,
        place=rank,
        low=low,
        high=high,
        last_call_s=last_call_s,
        timeout_s=to_seconds(timeout),
    )
    try:
        formed = client.jobs.join(request)
    except BaseException:
        client.close(False, "it did not come about")
        raise
    _clients[key] = client
    _gone[key] = gone
    return FrogStore.of(client, formed, timeout), formed.here, len(formed.seats)


def waiting() -> int:
    """How many processes, or launchers, wait to be let into the job of this process's world.

    0 where that was made neither by ``frogzmq://`` nor under a launcher of ours. Only this machine's peer is
    asked, so ranks may hear of a newcomer at different times: agree by a collective before acting on it.
    """
    with surfaced():
        for key, client in list(_clients.items()):
            if key[0] == os.getpid():
                # A launcher's ranks are not participants of its job, so they ask by round.
                return client.queries.round(key[1]).waiting if key in _uses else client.jobs.waiting()
    return 0


def departed() -> dict[int, str]:
    """Ranks that have left the job by which this process's world is made, and how each did."""
    jobs = [gone for key, gone in _gone.items() if key in _clients and key[0] == os.getpid()]
    return {rank: text for gone in jobs for rank, text in gone.items()}


def world_failed(reason: str) -> None:
    """The world of this process was not made: its next try is to find the others where this one looked."""
    for key in [key for key in _clients if key[0] == os.getpid()]:
        _clients.pop(key).close(False, reason)
        _gone.pop(key, None)
        if key in _uses:
            _uses[key] -= 1


def world_ended() -> None:
    """The world of this process was destroyed: leave its job, and the peer, which may then end."""
    for key in [key for key in _clients if key[0] == os.getpid()]:
        _clients.pop(key).close(True, "destroyed")
        _gone.pop(key, None)


def _size(url: str, query: dict[str, str]) -> tuple[int, int]:
    """The least and the most ranks that a round may have."""
    if ":" in query.get("size", ""):
        if query.pop("world_size", "-1") != "-1":
            raise ConfigError(f"{url}: with a range of sizes each round has its own; give no world_size")
        return as_range(query.pop("size"), f"{url}: size")
    given = [_number(url, name, query.pop(name), 1) for name in ("size", "world_size") if name in query]
    given = [size for size in given if size > 0]
    if len(set(given)) != 1:
        raise ConfigError(f"{url}: say once how many ranks the job has, as in frogzmq://digits?size=4")
    return given[0], given[0]


def _last_call(url: str, text: str | None, timeout_s: float) -> float:
    if text is None:
        return min(LAST_CALL_S, timeout_s / 2)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < timeout_s:
        raise ConfigError(f"{url}: last_call must be seconds, from 0 to below the timeout of {timeout_s:g}")
    return seconds


def _number(url: str, name: str, text: str, least: int) -> int:
    try:
        number = int(text)
    except ValueError:
        raise ConfigError(f"{url}: {name}={text} is not a number") from None
    if number != -1 and not least <= number <= MEMBERS:
        raise ConfigError(f"{url}: {name} must be from {max(0, least)} to {MEMBERS}")
    return number


def open_store(
    host: str, port: int, rank: int, world_size: int, timeout: timedelta, use_libuv: bool = True
) -> Store:
    """torch's store at a master address, as its handlers for ``env://`` and ``tcp://`` make it.

    Theirs waits in C++ until the master listens, and on the master until everybody has come: for minutes,
    without a word, deaf to Ctrl-C. Here a rank says what it waits for; who is missing is said when the group
    forms.
    """
    if not 0 <= port < 1 << 16:
        raise ValueError(f"port must be from 0 to 65535, not {port} (MASTER_PORT, or init_method)")
    env = environment()
    # A launcher serves at the address that it gives; a script may name another one, where rank 0 does.
    launcher = env.get("TORCHELASTIC_USE_AGENT_STORE") == "True" and (
        (env.get("MASTER_ADDR"), env.get("MASTER_PORT")) == (host, str(port))
    )
    hosts = rank == 0 and not launcher
    if not hosts:
        with surfaced():
            _await_master(host, port, to_seconds(timeout))
    return TCPStore(
        host, port, world_size, hosts, timeout, wait_for_workers=False, multi_tenant=True, use_libuv=use_libuv
    )


def _await_master(host: str, port: int, timeout_s: float) -> None:
    begin = time.monotonic()
    pause = 0.01
    report = REPORT_S
    while True:
        try:
            patience = max(1.0, min(0.5 * (time.monotonic() - begin), ANSWER_S))
            socket.create_connection((host, port), timeout=patience).close()
            return
        except OSError as error:
            why = error.strerror or str(error)
            unknown = isinstance(error, socket.gaierror)
        waited = time.monotonic() - begin
        if waited >= timeout_s or (unknown and waited >= NAME_S):
            raise PeerUnreachable(
                f"nobody listens at {host}:{port} (MASTER_ADDR and MASTER_PORT, or init_method) after "
                f"{waited:.0f} s: {why}. Rank 0 or the launcher must run there and be reached by it"
            )
        if waited >= report:
            report = waited + min(2 * report, 30.0)
            logger.warning("waiting for rank 0 or the launcher at %s:%d (%s)", host, port, why)
        time.sleep(min(pause, max(0.0, timeout_s - waited)))
        pause = min(1.5 * pause, 0.25)


def meet_by_environment(
    original: Callable[..., Rendezvous], url: str, timeout: timedelta = DEFAULT_TIMEOUT, **more: Any
) -> Rendezvous:
    """torch's handler for ``env://``, which uses the store of the launcher where that is one of ours."""
    env = environment()
    query = {name: values[-1] for name, values in parse_qs(urlparse(url).query).items()}
    if env.get("FROGZMQ_NNODES") and "RANK" not in env and "rank" not in query:
        text = (
            f"this script was started by `frogzmq run --nnodes {env['FROGZMQ_NNODES']}`, which gives no "
            "ranks: a range is for scripts with frogzmq.Team. Use frogzmq.Team instead of "
            "init_process_group, or give --nnodes one number"
        )
        raise surface(ConfigError(text))
    round_id, machines = store_from_environment()
    if not round_id:
        yield from original(url, timeout=timeout, **more)
        return
    rank = int(query.get("rank") or env["RANK"])
    size = int(query.get("world_size") or env["WORLD_SIZE"])
    with surfaced():
        client = Client()
    store: Store = FrogStore(client, round_id, machines, timeout)
    key = (os.getpid(), round_id)
    _clients[key] = client
    _uses[key] = _uses.get(key, 0) + 1
    if _uses[key] > 1:  # a second world of this process: not to find what the first one left
        store = PrefixStore(f"world {_uses[key]}", store)
    yield store, rank, size
