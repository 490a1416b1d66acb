"""The ``frogzmq://JOB?size=N`` init method, and ``env://`` under a frogzmq launcher.

Neither needs a store server. If four processes on paired machines call
``init_process_group("frogzmq", init_method="frogzmq://digits?size=4")``, they find each other and agree on
their ranks. A process that specifies a rank gets that rank.

With a range such as ``size=2:8``, a rendezvous round starts with the processes that are available. Processes
that destroy their default group and create it again form the next round, together with any that have arrived
in the meantime.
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

from frogzmq.backend import to_seconds
from frogzmq.backend.errors import as_torch_errors, to_torch_error
from frogzmq.backend.rendezvous.store import FrogStore
from frogzmq.base.logs import log_routine
from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.jobs import qualify_job_name, validate_job_name
from frogzmq.fabric.config import as_range, environment, store_from_environment
from frogzmq.fabric.wire.limits import GROUP_RANKS
from frogzmq.fabric.wire.messages.jobs import JobJoin

logger = logging.getLogger(__name__)

Rendezvous = Iterator[tuple[Store, int, int]]
DEFAULT_TIMEOUT = timedelta(minutes=30)
LAST_CALL_S = 3.0  # How long to wait for another process once the minimum size is reached.
# Delay before the first warning about waiting for the master. Later ones are less frequent.
FIRST_WARNING_S = 5.0
# Upper bound on the timeout of one connection attempt to the master. The timeout starts short and grows, so
# that a connection over a congested link eventually has enough time.
MAX_CONNECT_TIMEOUT_S = 5.0
# How long to retry if the master's host name does not resolve. DNS can fail briefly.
DNS_RETRY_TIMEOUT_S = 10.0

_clients: dict[tuple[int, str], Client] = {}
"""The client that the default group's store uses. The key is (PID, job name or the launcher's round ID)."""
_departures: dict[tuple[int, str], dict[int, str]] = {}
"""The ranks that have left the job since it started, each with the reason. Keyed like ``_clients``."""
_launcher_store_uses: dict[tuple[int, str], int] = {}
"""How many default groups this process has created with a launcher's store. Keyed like ``_clients``."""


def rendezvous_by_name(url: str, timeout: timedelta = DEFAULT_TIMEOUT, **_: Any) -> Rendezvous:
    """Yield (store, rank, world size) for ``frogzmq://``, as torch expects of a rendezvous handler."""
    yield _join_job(url, timeout)
    raise RuntimeError("The frogzmq:// handler cannot repeat a rendezvous. Call init_process_group again.")


@as_torch_errors()
def _join_job(url: str, timeout: timedelta) -> tuple[Store, int, int]:
    """Join the job that ``url`` names and block until a round forms. Returns (store, rank, world size)."""
    parts = urlparse(url)
    query = {name: values[-1] for name, values in parse_qs(parts.query, keep_blank_values=True).items()}
    job = qualify_job_name(validate_job_name(unquote(parts.netloc + parts.path).strip("/")))
    min_size, max_size = _parse_size(url, query)
    rank = _parse_int(url, "rank", query.pop("rank", "-1"), -1)
    last_call_s = _parse_last_call(url, query.pop("last_call", None), to_seconds(timeout))
    if query:
        raise ConfigError(
            f"{url}: Unknown parameters: {', '.join(query)}. The supported ones are size, rank and last_call."
        )
    if min_size < max_size and rank >= 0:
        raise ConfigError(
            f"{url}: If size is a range, ranks are reassigned in every round. Do not specify a rank."
        )
    key = (os.getpid(), job)
    previous_client = _clients.pop(key, None)
    if previous_client is not None:
        previous_client.close(True, "the process is rejoining the job")
    client = Client()
    client.jobs.on_note = lambda text: logger.warning("%s", text)
    departures: dict[int, str] = {}
    client.jobs.on_participant_left = lambda gone: departures.update({gone.node_rank: gone.text})
    request = JobJoin(
        job=job,
        num_ranks=1,
        node_rank=rank,
        min_size=min_size,
        max_size=max_size,
        last_call_s=last_call_s,
        timeout_s=to_seconds(timeout),
    )
    try:
        formed = client.jobs.join(request)
    except BaseException:
        client.close(False, "the rendezvous failed")
        raise
    _clients[key] = client
    _departures[key] = departures
    return FrogStore.from_round(client, formed, timeout), formed.node_rank, len(formed.participants)


def num_nodes_waiting() -> int:
    """Return the number of processes or launchers that are waiting to join this process's job.

    An elastic training loop uses this to decide when to destroy its process group and create a larger one.
    What is counted depends on how the default process group was created:

    - With `init_method="frogzmq://..."`, it is the waiting processes for which the job has a free slot.
    - Under `frogzmq run` or `torchrun --rdzv-backend=frogzmq`, it is all waiting launchers.
    - In any other case, and if there is no default group, the result is 0.

    This function is not a collective. It queries only the peer on this machine, so ranks may learn of a new
    arrival at different times. Agree on the value with a collective before acting on it.

    Returns:
        The number of waiting processes or launchers.

    Raises:
        PeerUnreachable: If the connection to the peer on this machine was lost.
        DeadlineExceeded: If the peer does not answer in time.

    Example:
        ```python
        dist.init_process_group("frogzmq", init_method="frogzmq://my-job?size=2:8")
        for step in range(num_steps):
            train_step()
            waiting = torch.tensor(frogzmq.num_nodes_waiting())
            dist.all_reduce(waiting, dist.ReduceOp.MAX)  # All ranks must stop at the same step.
            if waiting:
                break
        dist.destroy_process_group()  # The next init_process_group includes the waiting processes.
        ```
    """
    with as_torch_errors():
        for key, client in _own_clients().items():
            # Ranks started by a launcher are not participants of its job, so they query by round ID.
            if key in _launcher_store_uses:
                return client.queries.round(key[1]).waiting
            return client.jobs.num_waiting()
    return 0


def departed_job_ranks() -> dict[int, str]:
    """Return the ranks that have left the job of this process's default group, each with the reason."""
    return {rank: text for key in _own_clients() for rank, text in _departures.get(key, {}).items()}


def leave_job(reason: str, *, has_failed: bool = False) -> None:
    """Leave the job of a default group that was destroyed or has failed to form. The peer can then exit."""
    for key in _own_clients():
        _clients.pop(key).close(not has_failed, reason)
        _departures.pop(key, None)
        if has_failed and key in _launcher_store_uses:
            _launcher_store_uses[key] -= 1  # A retry must use the same key prefix.


def _own_clients() -> dict[tuple[int, str], Client]:
    """Return the clients that were not inherited through a fork."""
    return {key: client for key, client in list(_clients.items()) if key[0] == os.getpid()}


def _parse_size(url: str, query: dict[str, str]) -> tuple[int, int]:
    """Remove the size parameters from ``query`` and return the minimum and maximum number of ranks."""
    if ":" in query.get("size", ""):
        if query.pop("world_size", "-1") != "-1":
            raise ConfigError(
                f"{url}: If size is a range, each round determines its world size. Do not specify world_size."
            )
        return as_range(query.pop("size"), f"{url}: size")
    sizes = [_parse_int(url, name, query.pop(name), 1) for name in ("size", "world_size") if name in query]
    sizes = [size for size in sizes if size > 0]
    if len(set(sizes)) != 1:
        raise ConfigError(
            f"{url}: The number of ranks is missing or ambiguous. Specify it once, as in "
            "frogzmq://digits?size=4."
        )
    return sizes[0], sizes[0]


def _parse_last_call(url: str, text: str | None, timeout_s: float) -> float:
    """Parse ``last_call``: the seconds to wait for another process once the minimum size is reached."""
    if text is None:
        return min(LAST_CALL_S, timeout_s / 2)
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < timeout_s:
        raise ConfigError(
            f"{url}: last_call must be a number of seconds that is at least 0 and less than the timeout "
            f"({timeout_s:g} s)."
        )
    return seconds


def _parse_int(url: str, name: str, text: str, minimum: int) -> int:
    """Parse an integer parameter of the URL. -1 is always accepted, because torch uses it for "unset"."""
    try:
        number = int(text)
    except ValueError:
        raise ConfigError(f"{url}: {name}={text} is not an integer.") from None
    if number != -1 and not minimum <= number <= GROUP_RANKS:
        raise ConfigError(f"{url}: {name} must be between {max(0, minimum)} and {GROUP_RANKS}.")
    return number


def open_store(
    host: str, port: int, rank: int, world_size: int, timeout: timedelta, use_libuv: bool = True
) -> Store:
    """Open the ``TCPStore`` at a master address, in place of torch's code for ``env://`` and ``tcp://``.

    In torch's version, the other ranks block in C++ until the master listens, and the master blocks until all
    ranks have connected. That can take minutes, prints nothing and ignores Ctrl-C. This version logs what it
    is waiting for. Missing ranks are reported later, while the group forms.
    """
    if not 0 <= port < 1 << 16:
        raise ValueError(
            f"The port must be between 0 and 65535, but got {port}. Check MASTER_PORT or init_method."
        )
    env = environment()
    # A launcher hosts the store at the address that it exports. If the script names a different address,
    # rank 0 hosts the store there.
    is_exported = (env.get("MASTER_ADDR"), env.get("MASTER_PORT")) == (host, str(port))
    launcher_is_server = is_exported and env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    is_server = rank == 0 and not launcher_is_server
    if not is_server:
        with as_torch_errors():
            _await_master(host, port, to_seconds(timeout))
    return TCPStore(
        host,
        port,
        world_size,
        is_server,
        timeout,
        wait_for_workers=False,
        multi_tenant=True,
        use_libuv=use_libuv,
    )


def _await_master(host: str, port: int, timeout_s: float) -> None:
    """Block until ``host:port`` accepts a TCP connection. Raises ``PeerUnreachable`` on timeout."""
    start = time.monotonic()
    retry_delay_s = 0.01
    next_warning_s = FIRST_WARNING_S
    while True:
        try:
            connect_timeout_s = max(1.0, min(0.5 * (time.monotonic() - start), MAX_CONNECT_TIMEOUT_S))
            socket.create_connection((host, port), timeout=connect_timeout_s).close()
            return
        except OSError as error:
            reason = error.strerror or str(error)
            dns_failed = isinstance(error, socket.gaierror)
        waited = time.monotonic() - start
        if waited >= timeout_s or (dns_failed and waited >= DNS_RETRY_TIMEOUT_S):
            raise PeerUnreachable(
                f"Cannot connect to the store at {host}:{port} after {waited:.0f} s: {reason}. Check "
                "MASTER_ADDR and MASTER_PORT, or init_method. Rank 0 or the launcher must be running and "
                "reachable at that address."
            )
        if waited >= next_warning_s:
            next_warning_s = waited + min(2 * next_warning_s, 30.0)
            log_routine(logger, "Waiting for rank 0 or the launcher at %s:%d (%s).", host, port, reason)
        time.sleep(min(retry_delay_s, max(0.0, timeout_s - waited)))
        retry_delay_s = min(1.5 * retry_delay_s, 0.25)


def rendezvous_from_env(
    original: Callable[..., Rendezvous], url: str, timeout: timedelta = DEFAULT_TIMEOUT, **kwargs: Any
) -> Rendezvous:
    """Yield (store, rank, world size) for ``env://``, with the store of a frogzmq launcher if it has one."""
    env = environment()
    query = {name: values[-1] for name, values in parse_qs(urlparse(url).query).items()}
    has_rank = "RANK" in env or "rank" in query  # Accelerate makes one up
    if env.get("FROGZMQ_NNODES") and not (has_rank and (env.get("MASTER_ADDR") or env.get("FROGZMQ_STORE"))):
        text = (
            f"This script was started by `frogzmq run --nnodes {env['FROGZMQ_NNODES']}`, which does not "
            "assign ranks, because a range is meant for scripts that use frogzmq.Team. Use frogzmq.Team "
            "instead of init_process_group, or pass a single number to --nnodes. If the script uses the "
            "Hugging Face Trainer, put `import frogzmq.integrations.transformers` at its top, and call that "
            "module's prepare_trainer(trainer)."
        )
        raise to_torch_error(ConfigError(text))
    round_id, machines = store_from_environment()
    if not round_id:
        yield from original(url, timeout=timeout, **kwargs)
        return
    rank = int(query.get("rank") or env["RANK"])
    size = int(query.get("world_size") or env["WORLD_SIZE"])
    with as_torch_errors():
        client = Client()
    store: Store = FrogStore(client, round_id, machines, timeout)
    key = (os.getpid(), round_id)
    _clients[key] = client
    _launcher_store_uses[key] = _launcher_store_uses.get(key, 0) + 1
    # A later default group must not see the keys that an earlier one left behind.
    if _launcher_store_uses[key] > 1:
        store = PrefixStore(f"world {_launcher_store_uses[key]}", store)
    yield store, rank, size
