"""Settings of a peer and of a process group. This is the only module that reads environment variables.

Every invalid setting raises ``ConfigError``. The message names the source (a file and key, or a variable),
the value, the allowed values, and the closest known name if a name is unknown.

Functions accept an ``env`` mapping for tests. It defaults to the process's environment.
"""

from __future__ import annotations

import difflib
import ipaddress
import os
import re
import warnings
from collections import ChainMap
from collections.abc import Iterable, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
)
from pydantic_core import ErrorDetails

from frogzmq.base.files import expand_path, read_toml
from frogzmq.base.types import Mode, Order
from frogzmq.errors import ConfigError
from frogzmq.fabric.runtime import directories
from frogzmq.fabric.wire.limits import GROUP_RANKS
from frogzmq.fabric.wire.messages.groups import GroupOptions

VARIABLES: dict[str, tuple[str, str]] = {
    "FROGZMQ_MODE": (
        "Which machines compute a reduction. With `shard`, each machine reduces one range and shares the "
        "result, which sends the fewest bytes. With `faithful`, every machine reduces all that it needs, "
        "which has the lowest latency. `auto` chooses for each operation. All modes give identical results.",
        "`auto`",
    ),
    "FROGZMQ_ORDER": (
        "The order in which contributions are reduced, which determines floating-point rounding: `machine`, "
        "`rank` or `gloo`. See [Reproducibility](reproducibility.md).",
        "`machine`",
    ),
    "FROGZMQ_RECEIPTS": (
        "Set to `1` to record a receipt (digests of the inputs and the output) for every operation. See "
        "[Reproducibility](reproducibility.md).",
        "off",
    ),
    "FROGZMQ_VERIFY": (
        "Set to `1` to compare the receipts of all machines before each operation completes.",
        "off",
    ),
    "FROGZMQ_AS_GLOO": (
        "Set to `1` to use frogzmq when a script asks for the `gloo` backend. Equivalent to "
        "`frogzmq.install(as_gloo=True)`.",
        "off",
    ),
    "FROGZMQ_AUTOLOAD": (
        "Set to `0` to stop frogzmq from registering itself on import. The script must then call "
        "`frogzmq.register()`.",
        "on",
    ),
    "FROGZMQ_RUNTIME_DIR": (
        "Directory for the peer's socket, key and known hosts. Each directory acts as a separate machine. "
        "See [Directories and identity](#directories-and-identity).",
        "the running peer's directory, else `$XDG_RUNTIME_DIR/frogzmq`, else `$TMPDIR/frogzmq-UID`",
    ),
    "FROGZMQ_CONFIG": ("Path of a TOML file with the peer's settings.", "none"),
    "FROGZMQ_INVITATION_FILE": (
        "A file with a reusable invitation from `frogzmq invite --reusable`. Machines with the same one "
        "[enroll](schedulers.md#enrollment) with each other. Replacing the file revokes it.",
        "none",
    ),
    "FROGZMQ_INVITATION": ("The reusable invitation itself, instead of a file.", "none"),
    "FROGZMQ_ENROLL_DIR": (
        "A shared directory in which enrolling machines find each other. Other users must not have write "
        "access to it.",
        "none",
    ),
    "FROGZMQ_ENROLL_HOSTS": (
        "DNS names or addresses at which enrolling machines find each other, as `HOST[:PORT]` separated by "
        "commas. Every address of a name is tried. The default port is 29651.",
        "none",
    ),
    "FROGZMQ_STORE": ("Selects the store that `env://` uses. Launchers set this for their ranks.", "none"),
    "FROGZMQ_NNODES": (
        "Minimum and maximum number of machines in a `Team`, such as `1:8`. Launchers set this from "
        "`--nnodes`.",
        "any number",
    ),
    "FROGZMQ_WORKER_JOB": (
        "The directory of a job that a worker runs. Workers set this. Only machines that the worker allows "
        "can stop such a job.",
        "none",
    ),
    "FROGZMQ_LOGIN_VARIABLES": (
        "The variables that a worker has taken from its owner's login. `frogzmq add` sets this.",
        "none",
    ),
    "FROGZMQ_SERVICE_HOSTS": (
        "The file that lists the machines on which a systemd unit runs. `frogzmq service install` sets this.",
        "none",
    ),
    "FROGZMQ_QUEUED_JOB": (
        "The full name of a queued job. Workers set this. It is put before any job name that the script "
        "chooses, so that the processes of two queued jobs never join each other.",
        "none",
    ),
    "FROGZMQ_SWEEP_LINE": (
        "The sweep and the line that a job runs, such as `rates.txt-3f9a1c:7`. Workers set this. A "
        "checkpoint directory outside the job's output directory must then belong to that line.",
        "none",
    ),
    "FROGZMQ_JOB_OUTPUT": (
        "The absolute path of a sweep line's output directory, if it has one. Workers set this.",
        "none",
    ),
    "FROGZMQ_SYNC_OUTPUT": (
        "The relative path of the output that a job synchronizes, if it has one. Workers set this.",
        "none",
    ),
    "FROGZMQ_RESTARTED": (
        "Workers set this to `1` when they start a job again after a pause or a crash.",
        "off",
    ),
    "FROGZMQ_LAUNCH": (
        "Describes the launch, so that a team can decide between a new run and a resume. Launchers set this.",
        "none",
    ),
    "FROGZMQ_HOOKS": (
        "The hooks that the processes of an unedited program install. Launchers set this from `--team` and "
        "`--as-backend`.",
        "none",
    ),
    "FROGZMQ_STARTS": (
        "The file that counts a member's child processes under `--team`, so that those of a pool get "
        "different seeds. Launchers set this.",
        "none",
    ),
    "FROGZMQ_DEFAULT_THREADS": (
        "`frogzmq run` sets this together with its default for `OMP_NUM_THREADS`, so that a team can tell "
        "that from your own choice.",
        "none",
    ),
    "FROGZMQ_HAS_TURN": (
        "A member sets this while it is its turn to prepare data, so that its child processes do not wait "
        "for it.",
        "none",
    ),
    "FROGZMQ_MAX_MEMORY": (
        "The memory that `load_model` may use for weights on this machine: one size for the training device, "
        "such as `8GiB`, or sizes by GPU index and `cpu`, such as `0=8GiB,cpu=24GiB`. If the script also "
        "passes `max_memory`, the lower limit applies.",
        "a part of the free memory",
    ),
    "FROGZMQ_GPU_INDICES": (
        "The indices that the visible GPUs had before frogzmq hid the others, such as `2,3`. Workers and the "
        "integrations set this, so that the keys of `max_memory` keep their meaning.",
        "the visible indices",
    ),
    "FROGZMQ_MEMORY_SHARE": (
        "The part of the available RAM from which `load_model` derives a job's default budgets, such as "
        "`25%`. Workers set this to the job's share of their GPUs, unless it is already set.",
        "`100%`",
    ),
    "FROGZMQ_PLATFORM": (
        "Set to `portable` to use the implementation for macOS and Windows on Linux too. It is slower, and "
        "exists on Linux for testing. The peer and its ranks must use the same value.",
        "`linux` on Linux, otherwise `portable`",
    ),
    "FROGZMQ_DASHBOARD_TOKEN": (
        "The token that the dashboard of `frogzmq peek --web` requires, so that its address stays the same.",
        "a new random token at each start",
    ),
    "FROGZMQ_LOG_LEVEL": (
        "The peer's log level: `debug`, `info`, `warning` or `error`. Overrides the `log_level` setting.",
        "`info`",
    ),
}
"""``(description, default)`` of each environment variable, rendered into docs/reference/configuration.md."""
RUNTIME_DIR_VARIABLE = "FROGZMQ_RUNTIME_DIR"
WORKER_JOB_VARIABLE = "FROGZMQ_WORKER_JOB"
JOB_WORK_DIRECTORY = "work"  # in a project's home, and in the directory that WORKER_JOB_VARIABLE names
JOB_HOME_FILE = "home"  # in the latter, with the name of the home while the job has one
HOMES_DIRECTORY = "homes"  # beside the directory that has all jobs
QUEUED_JOB_VARIABLE = "FROGZMQ_QUEUED_JOB"
SWEEP_LINE_VARIABLE = "FROGZMQ_SWEEP_LINE"
JOB_OUTPUT_VARIABLE = "FROGZMQ_JOB_OUTPUT"
RESTARTED_VARIABLE = "FROGZMQ_RESTARTED"
LAUNCH_VARIABLE = "FROGZMQ_LAUNCH"
HOOKS_VARIABLE = "FROGZMQ_HOOKS"  # `programs.hooks` repeats it, because importing this module is slow
DASHBOARD_TOKEN_VARIABLE = "FROGZMQ_DASHBOARD_TOKEN"
TURN_VARIABLE = "FROGZMQ_HAS_TURN"
DEFAULT_THREADS_VARIABLE = "FROGZMQ_DEFAULT_THREADS"
MAX_MEMORY_VARIABLE = "FROGZMQ_MAX_MEMORY"
GPU_INDICES_VARIABLE = "FROGZMQ_GPU_INDICES"
MEMORY_SHARE_VARIABLE = "FROGZMQ_MEMORY_SHARE"

LogLevel = Literal["debug", "info", "warning", "error"]
Encryption = Literal["full", "control", "off"]

_QUANTITY = re.compile(r"(\d{1,30}(?:\.\d+)?)\s*([^\d\s]*)")
_BYTE_UNITS = {"": 1, "b": 1}
_BYTE_UNITS |= {f"{p}b": 1000 ** (i + 1) for i, p in enumerate("kmgt")}
_BYTE_UNITS |= {f"{p}ib": 1024 ** (i + 1) for i, p in enumerate("kmgt")}
_BYTE_UNITS |= {p: _BYTE_UNITS[f"{p}ib"] for p in "kmg"}  # as for dd, Docker and Slurm
_RATE_UNITS = {
    prefix + unit: factor
    for prefix, factor in {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9}.items()
    for unit in ("bit", "bits", "bit/s", "bits/s", "bitps", "bitsps", "bps")
}
_TIME_UNITS = {
    "us": 1e-6,
    "µs": 1e-6,
    "μs": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "m": 60,
    "min": 60,
    "h": 3600,
    "d": 86400,
}
_BETWEEN_QUANTITIES = re.compile(r"(?<=[a-zA-Z])\s*(?=\d)")
_SEED = re.compile(
    r"(?:tcp://)?(\[[0-9a-f:.%\w]+\]|[a-z0-9_.-]+):([0-9]{1,5})(?:/([0-9a-f]{64}))?", re.IGNORECASE
)
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\*")
DEFAULT_STORE_BYTES = 50 << 30
MAX_ERRORS_SHOWN = 5  # passing the wrong file can produce thousands of errors
_MAX_VALUE_CHARS = 200


def _parse_quantity(value: object, units: Mapping[str, float], expected: str) -> float:
    """Parse a number with a unit, or raise ``ValueError(expected)``.

    ``expected`` describes the valid values, as a fragment that completes "It must be ...".
    """
    match = _QUANTITY.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None or match[2].lower() not in units:
        raise ValueError(expected)
    return float(match[1]) * units[match[2].lower()]


def bytes_in(text: str) -> int:
    """Convert a size such as ``"512MiB"`` to bytes. ``pydantic.ByteSize`` would read ``"1,5GB"`` as 1."""
    expected = "a number of bytes, or a size with a unit such as '512MiB' or '2GiB'"
    return int(_parse_quantity(text, _BYTE_UNITS, expected))


def as_bytes(value: object) -> object:
    """Convert a string to bytes. Other values are left to pydantic."""
    return bytes_in(value) if isinstance(value, str) else value


def _check_cache_size(size: int) -> int:
    if 0 < size < 1 << 20:
        raise ValueError("0 for no cache, or at least 1 MiB, with a unit as in '4GiB'")
    return size


def as_rate(value: object) -> float:
    """Convert a rate such as ``"40Mbit"`` to bits per second."""
    return _parse_quantity(value, _RATE_UNITS, "a rate such as '40Mbit', '1Gbit' or '500kbit'")


def as_seconds(value: object) -> float:
    """Convert a duration such as ``"35ms"`` or ``"1h 30m"`` to seconds."""
    expected = "a duration such as '200us', '35ms', '60s' or '10min'"
    return sum(_parse_quantity(part, _TIME_UNITS, expected) for part in _BETWEEN_QUANTITIES.split(str(value)))


def as_fraction(value: object) -> float:
    """Convert a percentage such as ``"0.5%"`` to a fraction."""
    return _parse_quantity(value, {"%": 1}, "a percentage such as '0.5%'") / 100


def as_range(text: str, source: str) -> tuple[int, int]:
    """Parse ``"2:8"`` or ``"4"`` as ``(minimum, maximum)``. ``source`` names the setting in the error."""
    try:
        numbers = [int(part) for part in text.split(":", 1)]
    except ValueError:
        numbers = [0]
    if not 1 <= numbers[0] <= numbers[-1] <= GROUP_RANKS:
        raise ConfigError(
            f"{source}: {text!r} is not allowed. Use a number from 1 to {GROUP_RANKS}, or a range MIN:MAX "
            "such as 2:8."
        )
    return numbers[0], numbers[-1]


def as_lowercase(value: object) -> object:
    """Lowercase a string, so that a choice from a fixed list is case-insensitive."""
    return value.lower() if isinstance(value, str) else value


def _as_host(value: object) -> object:
    """Reject a string that is not a valid bind or advertise address. Other types are left to pydantic."""
    if isinstance(value, str) and not _HOST.fullmatch(value):
        try:
            ipaddress.IPv6Address(value.strip("[]"))
        except ValueError:
            text = "an IP address or host name without a port, such as '0.0.0.0' or '192.168.1.7'"
            raise ValueError(text) from None
    return value


def _as_advertised(value: object) -> object:
    """Validate an advertised address, which is a host with an optional port."""
    host, colon, port = value.rpartition(":") if isinstance(value, str) else ("", "", "")
    has_port = colon and port.isdigit() and 0 < int(port) < 1 << 16
    _as_host(host if has_port and (":" not in host or host.endswith("]")) else value)
    return value


def _as_seed(value: object) -> object:
    """Normalize an entry of the ``peers`` setting (a seed address) to ``tcp://host:port[/KEY]``.

    The input may omit ``tcp://``.
    """
    text = value if isinstance(value, str) else ""
    match = _SEED.fullmatch(text)
    if match is not None and 0 < int(match[2]) < 1 << 16:
        return f"tcp://{match[1]}:{match[2]}" + (f"/{match[3].lower()}" if match[3] else "")
    address, slash, key = text.removeprefix("tcp://").partition("/")
    if slash and _SEED.fullmatch(address):
        raise ValueError(
            f"tcp://{address}/ followed by the other machine's public key instead of "
            f"{key[:_MAX_VALUE_CHARS]!r}. Run `frogzmq keygen` on that machine to print its key (64 hex "
            "digits)"
        )
    raise ValueError("the address of another peer, such as 'tcp://192.168.1.7:29650'")


def _as_tcp_mss(value: object) -> object:
    """Reject a maximum segment size (MSS) outside the usable range. Non-integers are left to pydantic."""
    if isinstance(value, int) and value and not 500 <= value <= 9000:
        raise ValueError("0 for the system default, or 500 to 9000 bytes, such as 1180")
    return value


Size = Annotated[int, BeforeValidator(as_bytes)]
CacheSize = Annotated[Size, Field(ge=0, le=1 << 48), AfterValidator(_check_cache_size)]
Rate = Annotated[float, BeforeValidator(as_rate), Field(ge=1e3, le=1e12)]  # bits per second
Address = Annotated[str, BeforeValidator(_as_host)]
Port = Annotated[int, Field(ge=0, lt=1 << 16)]

_FORMER_KEYS = {"secrecy": "encryption", "packing": "compression", "segment": "tcp_mss"}


def rename_former_keys(values: dict[str, Any]) -> dict[str, Any]:
    """Migrate a settings file. A former key that stands beside its successor stays, and is then refused."""
    renamed = {former: key for former, key in _FORMER_KEYS.items() if key not in values}
    return {renamed.get(key, key): value for key, value in values.items()}


class PeerConfig(BaseModel):
    """Settings of one machine's peer. The defaults work on an ordinary LAN.

    The field docstrings are rendered into docs/reference/configuration.md.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    name: Annotated[str, Field(max_length=64)] = ""
    """Name of this machine in error messages and in `frogzmq peek`. Defaults to the host name."""
    bind: Address = "*"
    """Address to listen on. `*` means all interfaces, and `127.0.0.1` accepts only local connections."""
    port: Port | None = None
    """TCP port to listen on. This is the only port that other machines must be able to reach. Defaults to
    29650, or a free port if that one is taken. `0` picks any free port."""
    pub_port: Port = 0
    """Separate TCP port on which the peer publishes its [events](events.md) and its announcements to other
    peers. With `0`, no such port is opened and announcements use the regular connections."""
    advertise: list[Annotated[str, BeforeValidator(_as_advertised)]] = []
    """Addresses at which other machines can reach this one, best first. Defaults to the addresses of its
    network interfaces. Add a port, as in `203.0.113.17:7000`, if a router or container forwards a different
    external port to `port`."""
    peers: list[Annotated[str, BeforeValidator(_as_seed)]] = []
    """Machines to authorize and connect to, each as `tcp://host:port/KEY`. `KEY` is the public key (64 hex
    digits) that `frogzmq keygen` prints on that machine. An entry without a key works only without
    encryption. The machines of a job need not be listed, because the job introduces them."""
    discover: bool = True
    """Announce this machine on the LAN and look for paired machines there, using multicast DNS. Active only
    while this machine is paired with at least one other."""
    relay: bool = True
    """Relay connections between machines that cannot reach each other directly. Relayed traffic stays
    encrypted end to end."""
    encryption: Annotated[Encryption, BeforeValidator(as_lowercase)] = "full"
    """With `full`, all traffic between machines is encrypted and authenticated. With `control`, tensors are
    sent in plaintext between machines on a local network that all use this setting, and are still verified
    against digests that are sent encrypted. With `off`, nothing is encrypted, so use it only on a trusted
    network."""
    bulk_port: Port | None = None
    """TCP port for receiving tensors from the same LAN with less CPU overhead. If it is blocked, tensors use
    `port` instead. Defaults to 29649, or a free port if that one is taken. `0` picks any free port."""
    uplink: Rate = 0.0
    """Upload bandwidth of this machine, or of the whole link if its site shares one. It is an estimate and
    not a limit. It controls compression and the initial pacing rate, and a machine with a slow link gets a
    smaller share of each reduction. By default it is measured while tensors are sent. Short transfers, such
    as the gradients of a small model, are not enough to measure it, so set it if you know it."""
    downlink: Rate = 0.0
    """Download bandwidth of this machine. It is not measured, and can be set with or without `uplink`."""
    site: Annotated[str, Field(max_length=64), BeforeValidator(as_lowercase)] = ""
    """Name of this machine's [site](networking.md#sites): a fast network behind a shared uplink. Machines
    with the same name form one site, which no other machine joins. By default, sites are found by
    measurement."""
    congestion: Annotated[Literal["auto", "system"], BeforeValidator(as_lowercase)] = "auto"
    """TCP congestion control. With `auto`, lossy connections use BBR and LAN connections use CUBIC, if the
    kernel allows it. With `system`, all connections use the system default."""
    tcp_mss: Annotated[int, BeforeValidator(_as_tcp_mss)] = 0
    """Maximum TCP segment size (MSS) in bytes, such as `1180`. Set it on both machines if a VPN or tunnel
    between them silently drops large packets (a path MTU black hole). `0` uses the system default."""
    lanes: Annotated[int, Field(ge=1, le=32)] = 2
    """Number of parallel connections to each other machine for tensor data. It is doubled on lossy paths with
    high latency. On slow links without packet loss, more connections reduce throughput."""
    compression: bool = True
    """Compress floating-point tensors losslessly on slow links, and on gigabit links while a CPU core is
    idle. This saves about a sixth of the bytes, or a third for bfloat16. It has no effect
    with `encryption = "control"`."""
    workers: Annotated[int, Field(ge=0, le=256)] = 0
    """Size of the peer's thread pool, which encrypts, compresses, hashes and reduces large chunks. `0`
    chooses one thread per usable core, up to eight, and leaves most of that work to the event loop if there
    are fewer than three cores. This setting is unrelated to `frogzmq worker`."""
    arena_bytes: Annotated[Size, Field(ge=1 << 20, le=1 << 48)] = 1 << 33
    """Limit on the shared memory (the arena) for tensors in flight. It is not allocated in advance."""
    arena_dir: str = ""
    """Directory for the arena's files. Defaults to `/dev/shm` on Linux if it has enough space, and otherwise
    to the runtime directory. Each machine uses its own subdirectory. A relative path is relative to the
    directory of the settings file."""
    gather_cache_bytes: CacheSize | None = None
    """Limit on the [gather cache](networking.md#the-gather-cache), which holds repeated all-gathers,
    for all jobs together. `0` turns the cache off. Defaults to a quarter of the available memory where the
    kernel can reclaim the cache, and to no cache elsewhere. It is not allocated in advance."""
    store_bytes: Annotated[Size, Field(ge=1 << 20, le=1 << 60)] = DEFAULT_STORE_BYTES
    """Size limit of the [store](../guides/store.md). The least recently used content is evicted to stay
    within it. Files that are shared in place do not count, but a download in progress does."""
    store_dir: str = ""
    """Directory of the store. Machines that share this directory each get their own store in it. Defaults to
    `store` in the state directory. A relative path is relative to the directory of the settings file."""
    log_level: Annotated[LogLevel, BeforeValidator(as_lowercase)] = "info"
    """Minimum severity of the messages that the peer logs to stderr."""


class _Variables(ChainMap[str, str]):
    """A view of an environment that strips our variables, which may come from a file with CRLF."""

    def __getitem__(self, name: str) -> str:
        value = super().__getitem__(name)
        return value.strip() if name.startswith("FROGZMQ_") else value


def environment(env: Mapping[str, str] | None = None) -> Mapping[str, str]:
    """Return ``env`` or this process's variables, without whitespace around the values of FROGZMQ_*."""
    return _Variables(os.environ if env is None else env)  # type: ignore[arg-type]  # it is only read


def auxiliary_environment(env: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the variables for a process that runs frogzmq's own code, without the hooks of a program."""
    return {name: value for name, value in environment(env).items() if name != HOOKS_VARIABLE}


def mutable_environment() -> MutableMapping[str, str]:
    """Return this process's environment, for code that must change it."""
    return os.environ


def as_gloo_from_environment(env: Mapping[str, str] | None = None) -> bool | None:
    """Return the value of FROGZMQ_AS_GLOO, or None if it is unset or empty."""
    env = environment(env)
    return _bool_option("as_gloo", None, env) if env.get("FROGZMQ_AS_GLOO") else None


def store_variable(round_id: str, machines: int, address: str, port: int) -> str:
    """Return the value of FROGZMQ_STORE, which tells ranks to use a rendezvous round's key-value store.

    ``machines`` is the number of machines in the round. ``address`` and ``port`` are the MASTER_ADDR and
    MASTER_PORT that the ranks are started with.
    """
    return f"{round_id}/{machines}/{address}:{port}"


def store_from_environment(env: Mapping[str, str] | None = None) -> tuple[str, int]:
    """Return ``(round id, machine count)`` of the key-value store that ``env://`` should use.

    Returns ``("", 0)`` if ``env://`` should use torch's own store instead of a rendezvous round's.

    FROGZMQ_STORE applies only while MASTER_ADDR and MASTER_PORT still have the launcher's values. If a rank
    has changed them to start a separate job, that job must not use the launcher's store.
    """
    env = environment(env)
    round_id, _, rest = env.get("FROGZMQ_STORE", "").partition("/")
    machines, _, master = rest.partition("/")
    if not master or master != f"{env.get('MASTER_ADDR')}:{env.get('MASTER_PORT')}":
        return "", 0
    return round_id, int(machines)


def set_for_children(name: str, value: str) -> None:
    """Set an environment variable, so that child processes inherit it."""
    os.environ[name] = value


def load_config(path: Path | None = None, env: Mapping[str, str] | None = None) -> PeerConfig:
    """Load the peer's settings from ``path`` or FROGZMQ_CONFIG. With neither, use the defaults."""
    env = environment(env)
    if path is None and env.get("FROGZMQ_CONFIG"):
        path = Path(env["FROGZMQ_CONFIG"])
    values = {}
    if path is not None:
        path = expand_path(path, env, "Settings file")
        values = rename_former_keys(read_toml(path))
        for key in ("arena_dir", "store_dir"):
            directory = values.get(key)
            if isinstance(directory, str) and directory:
                expanded = expand_path(directory, env, f"{path}: {key}")
                values[key] = os.fspath(path.absolute().parent / expanded)
    if env.get("FROGZMQ_LOG_LEVEL"):
        values["log_level"] = _choice("FROGZMQ_LOG_LEVEL", env["FROGZMQ_LOG_LEVEL"], get_args(LogLevel))
    return as_settings(str(path), values, PeerConfig)


M = TypeVar("M", bound=BaseModel)


def read_settings(path: Path, model: type[M]) -> M:
    return as_settings(str(path), read_toml(path), model)


def as_settings(source: str, data: object, model: type[M]) -> M:
    """Validate ``data`` against ``model``. A ``ConfigError`` lists the problems and names ``source``."""
    try:
        return model.model_validate(data)
    except ValidationError as error:
        details = error.errors()
        messages = [explain(source, detail, model, data) for detail in details[:MAX_ERRORS_SHOWN]]
        if len(details) > MAX_ERRORS_SHOWN:
            messages.append(f"Further problems not shown: {len(details) - MAX_ERRORS_SHOWN}.")
        raise ConfigError(" ".join(messages)) from None


def explain(source: str, detail: ErrorDetails, model: type[BaseModel], data: object) -> str:
    """Turn one pydantic validation error into a message for the user."""
    key = ".".join(str(part) for part in detail["loc"])
    message = detail["msg"].removeprefix("Value error, ").removesuffix(".")
    value = _original_value(data, detail)
    if detail["type"] == "extra_forbidden":
        known = _keys_of(model)
        unknown_key = str(detail["loc"][-1])
        return (
            f"{source}: Unknown key {key!r}{suggestion(unknown_key, known)}. Known keys: {', '.join(known)}."
        )
    if detail["type"] == "missing":
        return f"{source}: The required key {key} is missing."
    if isinstance(value, (dict, list)):
        return f"{source}: {key}: {message}." if key else f"{source}: {message}."
    rejection = f"{source}: {key} = {repr(value)[:_MAX_VALUE_CHARS]} is not allowed"
    if detail["type"] == "value_error" or message.startswith("Input should be "):
        return f"{rejection}. It must be {message.removeprefix('Input should be ')}."
    return f"{rejection}: {message[:1].lower()}{message[1:]}."


def _original_value(data: object, detail: ErrorDetails) -> object:
    """Return the invalid value as the user wrote it. pydantic may report it after unit conversion."""
    for part in detail["loc"]:
        try:
            data = data[part]  # type: ignore[index]  # the error's location only passes through tables and lists
        except (TypeError, LookupError):
            return detail["input"]
    return data


def _keys_of(model: type[BaseModel]) -> list[str]:
    """Return the keys of ``model`` and of all models nested in it."""
    schema = model.model_json_schema()
    parts = [schema, *schema.get("$defs", {}).values()]
    return list(dict.fromkeys(key for part in parts for key in part.get("properties", {})))


def group_options(
    env: Mapping[str, str] | None = None,
    mode: str | None = None,
    order: str | None = None,
    receipts: bool | None = None,
    verify: bool | None = None,
) -> GroupOptions:
    """Resolve a group's options. Arguments override the FROGZMQ_* variables, which override the defaults."""
    env = environment(env)
    return GroupOptions(
        mode=Mode(_enum_option("mode", mode, env, Mode.AUTO)),
        order=Order(_enum_option("order", order, env, Order.MACHINE)),
        receipts=_bool_option("receipts", receipts, env),
        verify=_bool_option("verify", verify, env),
    )


def job_files_dir(job_dir: str | Path) -> Path:
    """Return the working directory of a worker's job, or where its files are kept once it has ended."""
    try:
        home = Path(job_dir, JOB_HOME_FILE).read_text("utf-8")
    except FileNotFoundError:
        return Path(job_dir, JOB_WORK_DIRECTORY)
    return Path(job_dir).parent.with_name(HOMES_DIRECTORY) / home / JOB_WORK_DIRECTORY


def path_for_user(path: str | os.PathLike[str]) -> Path:
    """Return a path for a message. In a worker's copy of a project, it is relative to the project."""
    if job := environment().get(WORKER_JOB_VARIABLE):
        with suppress(ValueError):
            return Path(os.path.realpath(path)).relative_to(os.path.realpath(job_files_dir(job)))
    return Path(path)


def unknown_variables(env: Mapping[str, str] | None = None) -> list[str]:
    """Return a warning for each unrecognized FROGZMQ_* variable, with the closest known name."""
    return [
        f"Unknown environment variable {name}{suggestion(name, VARIABLES, 'FROGZMQ_')}. "
        f"Known variables: {', '.join(VARIABLES)}."
        for name in sorted(environment(env))
        if name.startswith("FROGZMQ_") and name not in VARIABLES
    ]


def warn_unknown_variables(env: Mapping[str, str] | None = None) -> None:
    """Warn about each unrecognized FROGZMQ_* variable, once per process."""
    for text in unknown_variables(env):
        if text not in _warned:
            _warned.add(text)
            warnings.warn(f"frogzmq: {text}", stacklevel=2)


_warned: set[str] = set()


def _enum_option(name: str, argument: str | None, env: Mapping[str, str], default: Mode | Order) -> str:
    """Resolve an enum option from ``argument``, then from its environment variable, then from ``default``."""
    variable = f"FROGZMQ_{name.upper()}"
    source, value = (name, argument) if argument is not None else (variable, env.get(variable) or default)
    return _choice(source, str(value), [str(member) for member in type(default)])


_BOOLEANS = {"1": True, "true": True, "yes": True, "on": True}
_BOOLEANS |= {"0": False, "false": False, "no": False, "off": False, "": False}


def _bool_option(name: str, argument: bool | None, env: Mapping[str, str]) -> bool:
    """Resolve a boolean option from ``argument``, then from its environment variable. Defaults to False."""
    if isinstance(argument, bool):
        return argument
    if argument is not None:
        raise ConfigError(f"{name}: {argument!r} is not allowed. It must be True or False.")
    variable = f"FROGZMQ_{name.upper()}"
    value = env.get(variable, "").lower()
    if value not in _BOOLEANS:
        raise ConfigError(f"{variable}: Unknown value {value!r}. Use 1 or 0.")
    return _BOOLEANS[value]


def _choice(source: str, value: str, allowed: Iterable[str]) -> str:
    names = list(allowed)
    normalized = value.strip().lower()
    if normalized in names:
        return normalized
    raise ConfigError(
        f"{source}: Unknown value {value!r}{suggestion(value, names)}. Allowed values: {', '.join(names)}."
    )


def suggestion(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Return a " (did you mean ...?)" suffix, or "" if no known name is close.

    ``prefix`` is removed from all names before comparing them, because a shared prefix would make any two
    names look similar.
    """
    by_suffix = {known_name.removeprefix(prefix).lower(): known_name for known_name in known}
    matches = difflib.get_close_matches(name.removeprefix(prefix).lower(), by_suffix, n=1, cutoff=0.5)
    if not matches:
        return ""
    return f" (did you mean {by_suffix[matches[0]] if prefix else repr(matches[0])}?)"


# ------------------------------------------------- directories, for this process's environment
SOCKET_NAME = directories.SOCKET_NAME
MAX_SOCKET_PATH = directories.MAX_SOCKET_PATH


def locate_runtime_dir(
    env: Mapping[str, str] | None = None, explicit: Path | None = None
) -> tuple[Path, str]:
    """Return the local peer's runtime directory, and the name of the setting that selects it.

    The runtime directory holds the peer's socket and log. This function does not create it.
    """
    return directories.locate(environment(env), explicit)


def runtime_dir(env: Mapping[str, str] | None = None, explicit: Path | None = None) -> Path:
    """Return the runtime directory, creating it if needed. Raises ``ConfigError`` if it is unusable."""
    return directories.create(*locate_runtime_dir(env, explicit))


def state_dir(runtime: Path, env: Mapping[str, str] | None = None) -> Path:
    """Return the directory with the key and known hosts of the peer in ``runtime``, without creating it."""
    return directories.state_dir(runtime, environment(env))


def xdg_dir(variable: str, default: str, env: Mapping[str, str] | None = None) -> Path | None:
    """Return an XDG base directory, which may not exist yet, or None if it is not writable."""
    return directories.xdg_dir(variable, default, environment(env))
