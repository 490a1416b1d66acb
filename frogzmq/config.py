"""Settings of a peer and of a group. This is the only module that reads the process's environment.

A setting is wrong in one way only: ``ConfigError``, whose text names where it was written (a file and its
key, or a variable), what was found, what is allowed, and the nearest known name where one is unknown.

Functions take ``env`` for tests; left out, it is the process's environment.
"""

from __future__ import annotations

import difflib
import ipaddress
import os
import re
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, get_args

from pydantic import (
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    model_serializer,
    model_validator,
)
from pydantic_core import ErrorDetails

from frogzmq.errors import ConfigError
from frogzmq.files import follow, read_toml
from frogzmq.runtime import directories
from frogzmq.types import Mode, Order
from frogzmq.wire.limits import MEMBERS
from frogzmq.wire.messages import GroupOptions

VARIABLES: dict[str, tuple[str, str]] = {
    "FROGZMQ_MODE": ("who reduces: `auto`, `shard`, `faithful`", "`auto`"),
    "FROGZMQ_ORDER": ("order of reducing: `machine`, `rank`, `gloo`", "`machine`"),
    "FROGZMQ_RECEIPTS": ("`1`: keep a receipt of every operation ([RECEIPTS.md](RECEIPTS.md))", "off"),
    "FROGZMQ_VERIFY": ("`1`: compare the receipts of every operation before its ranks go on", "off"),
    "FROGZMQ_AS_GLOO": (
        "`1`: stand behind the name `gloo`, for scripts that have it hard-wired "
        "(`frogzmq.install(as_gloo=True)` does the same)",
        "off",
    ),
    "FROGZMQ_AUTOLOAD": ("`0`: `import torch` does not load frogzmq; a script must import it", "on"),
    "FROGZMQ_RUNTIME_DIR": (
        "directory for the peer's socket, key and known hosts; each one is a separate machine "
        "([details](#directories-and-identity))",
        "the running peer's directory, else `$XDG_RUNTIME_DIR/frogzmq`, else `$TMPDIR/frogzmq-UID`",
    ),
    "FROGZMQ_CONFIG": ("TOML file with the peer's settings", "none"),
    "FROGZMQ_STORE": ("set by launchers for their ranks: which store `env://` uses", "none"),
    "FROGZMQ_NNODES": ("set by launchers: least and most machines of a `Team`, as `1:8`", "any number"),
    "FROGZMQ_LOG_LEVEL": ("what the peer logs: `debug`, `info`, `warning`, `error`", "`info`"),
}
"""What each environment variable sets, and its default, as docs/SETTINGS.md has them."""

LogLevel = Literal["debug", "info", "warning", "error"]
Encryption = Literal["full", "control", "off"]

_AMOUNT = re.compile(r"\s*(\d+(?:\.\d+)?)\s*(\D*?)\s*")
_BYTES = {"": 1, "b": 1}
_BYTES |= {f"{p}b": 1000 ** (i + 1) for i, p in enumerate("kmgt")}
_BYTES |= {f"{p}ib": 1024 ** (i + 1) for i, p in enumerate("kmgt")}
_RATES = {
    prefix + unit: factor
    for prefix, factor in {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9}.items()
    for unit in ("bit", "bits", "bit/s", "bits/s", "bitps", "bitsps", "bps")
}
_SECONDS = {"us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_SEED = re.compile(
    r"(?:tcp://)?(\[[0-9a-f:.%\w]+\]|[a-z0-9_.-]+):([0-9]{1,5})(?:/([0-9a-f]{64}))?", re.IGNORECASE
)
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\*")
MAX_ERRORS_SHOWN = 5  # a file given by mistake has thousands
_MOST_SHOWN = 200


def _amount(value: object, units: Mapping[str, float], wanted: str) -> float:
    match = _AMOUNT.fullmatch(value) if isinstance(value, str) else None
    if match is None or match[2].lower() not in units:
        raise ValueError(wanted)
    return float(match[1]) * units[match[2].lower()]


def as_bytes(value: object) -> object:
    wanted = "a number of bytes, or one with a unit such as '512MiB' or '2GiB'"
    return int(_amount(value, _BYTES, wanted)) if isinstance(value, str) else value


def as_rate(value: object) -> object:
    """Turn ``"40Mbit"`` into bits per second."""
    return _amount(value, _RATES, "a rate such as '40Mbit', '1Gbit' or '500kbit'")


def as_seconds(value: object) -> object:
    return _amount(value, _SECONDS, "a time such as '200us', '35ms', '60s' or '10min'")


def as_share(value: object) -> object:
    return _amount(value, {"%": 1}, "a share such as '0.5%'") / 100


def as_range(text: str, where: str) -> tuple[int, int]:
    """Least and most of ``"2:8"`` or ``"4"``; ``ConfigError`` says ``where`` something else was written."""
    try:
        numbers = [int(part) for part in text.split(":", 1)]
    except ValueError:
        numbers = [0]
    if not 1 <= numbers[0] <= numbers[-1] <= MEMBERS:
        raise ConfigError(
            f"{where}: {text!r} is not allowed; give a number from 1 to {MEMBERS}, or the least and the "
            "most, as in 2:8"
        )
    return numbers[0], numbers[-1]


def as_word(value: object) -> object:
    """Words from a list may be written in capitals."""
    return value.lower() if isinstance(value, str) else value


def _as_host(value: object) -> object:
    """Refuse what cannot be an address to bind or advertise; pydantic says the rest."""
    if isinstance(value, str) and not _HOST.fullmatch(value):
        try:
            ipaddress.IPv6Address(value.strip("[]"))
        except ValueError:
            text = "an IP address or host name without a port, such as '0.0.0.0' or '192.168.1.7'"
            raise ValueError(text) from None
    return value


def _as_advertised(value: object) -> object:
    host, colon, port = value.rpartition(":") if isinstance(value, str) else ("", "", "")
    has_port = colon and port.isdigit() and 0 < int(port) < 1 << 16
    _as_host(host if has_port and (":" not in host or host.endswith("]")) else value)
    return value


def _as_seed(value: object) -> object:
    """``tcp://host:port`` or ``tcp://host:port/KEY``, as peers write it: the scheme may be left out."""
    match = _SEED.fullmatch(value) if isinstance(value, str) else None
    if match is not None and 0 < int(match[2]) < 1 << 16:
        return f"tcp://{match[1]}:{match[2]}" + (f"/{match[3].lower()}" if match[3] else "")
    address, slash, key = value.removeprefix("tcp://").partition("/") if isinstance(value, str) else ("",) * 3
    if slash and _SEED.fullmatch(address):
        raise ValueError(
            f"tcp://{address}/ and the other machine's public key instead of {key[:_MOST_SHOWN]!r}: "
            "the 64 hex digits that `frogzmq keygen` prints there"
        )
    raise ValueError("the address of another peer, such as 'tcp://192.168.1.7:29650'")


def _as_segment(value: object) -> object:
    """Refuse what no TCP connection can use; pydantic says the rest."""
    if isinstance(value, int) and value and not 500 <= value <= 9000:
        raise ValueError("0 for the system's choice, or 500 to 9000 bytes, such as 1180")
    return value


Size = Annotated[int, BeforeValidator(as_bytes)]
Rate = Annotated[float, BeforeValidator(as_rate), Field(ge=1e3, le=1e12)]  # bits per second
Address = Annotated[str, BeforeValidator(_as_host)]
Port = Annotated[int, Field(ge=0, lt=1 << 16)]

_OLD_KEYS = {"encryption": "secrecy", "compression": "packing", "tcp_mss": "segment"}
"""The older spelling of each setting that has two."""


def _either_spelling(key: str) -> Any:
    """Field metadata that accepts ``key`` and its older spelling. Errors name the one that was used."""
    return Field(validation_alias=AliasChoices(key, _OLD_KEYS[key]))


class PeerConfig(BaseModel):
    """What one machine's peer is told; every value has a default that works on a plain LAN.

    The texts below are what docs/SETTINGS.md says of each key.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    name: Annotated[str, Field(max_length=64)] = ""
    """What people read in errors and in ``frogzmq peek``; left out: the host name."""
    bind: Address = "*"
    """Address to listen on; ``*`` is all, ``127.0.0.1`` keeps the peer to this machine."""
    port: Port | None = None
    """The one TCP port that others must reach; left out: 29650, or a free one where that is taken; 0: any
    free one."""
    pub_port: Port = 0
    """A TCP port of its own for announcements, and for what the peer publishes ([EVENTS.md](EVENTS.md)); 0:
    announcements go by the links."""
    advertise: list[Annotated[str, BeforeValidator(_as_advertised)]] = []
    """Addresses where other machines reach this one, best first; left out: those of its interfaces. With a
    port (``203.0.113.17:7000``) where a router or container forwards another one than ``port``."""
    peers: list[Annotated[str, BeforeValidator(_as_seed)]] = []
    """Machines to let in and dial, as ``tcp://host:port/KEY``, where ``KEY`` stands for the 64 digits that
    ``frogzmq keygen`` prints there; without it a peer is reached in the clear only. Those of a job are learnt
    from the job."""
    discover: bool = True
    """On the LAN, announce this machine and look for known ones (multicast DNS), while it knows any."""
    relay: bool = True
    """Pass connections on between machines that cannot dial each other; what is in them stays sealed."""
    encryption: Annotated[Encryption, BeforeValidator(as_word), _either_spelling("encryption")] = "full"
    """``full``: every byte between machines is encrypted and authenticated. ``control``: between machines of
    a local network that all say so, tensors travel in the clear and are still checked against digests that
    came encrypted. ``off``: nothing is encrypted, for a trusted network."""
    bulk_port: Port | None = None
    """TCP port by which tensors come in from the same LAN, for less CPU; closed, they come by ``port``; left
    out: 29649, or a free one where that is taken; 0: any free one."""
    uplink: Rate = 0.0
    """What this machine's line takes: on a thin one, others reduce more, and pacing and packing go by it.
    Left out, it is measured while tensors leave; short transfers (a small model's gradients) do not tell what
    a line takes, so say it where you know it."""
    downlink: Rate = 0.0
    """What its line brings; either may be left out."""
    congestion: Annotated[Literal["auto", "system"], BeforeValidator(as_word)] = "auto"
    """``auto``: connections that lose packets use BBR and those on a LAN cubic, if the kernel lets them;
    ``system``: its default."""
    tcp_mss: Annotated[int, BeforeValidator(_as_segment), _either_spelling("tcp_mss")] = 0
    """Most bytes in one TCP packet, such as ``1180``, where a path swallows larger ones; set it on both
    machines; 0: the system's choice."""
    lanes: Annotated[int, Field(ge=1, le=32)] = 2
    """Connections per pair of machines for chunks; twice as many over long paths that lose packets. More are
    slower on clean thin lines."""
    compression: Annotated[bool, _either_spelling("compression")] = True
    """On lines below 600 Mbit/s, floats travel in a sixth fewer bytes (bfloat16: a third), without loss;
    never with ``secrecy = "control"``."""
    workers: Annotated[int, Field(ge=0, le=256)] = 0
    """Threads that hash and reduce; 0: one per core, at most eight, and only for large work on two cores."""
    arena_bytes: Annotated[Size, Field(ge=1 << 20, le=1 << 48)] = 1 << 33
    """Bound on the memory of tensors in flight, not a reservation."""
    arena_dir: str = ""
    """Folder of that memory; left out: /dev/shm where it has room, else the temporary folder. A relative path
    begins at the folder of this file."""
    log_level: Annotated[LogLevel, BeforeValidator(as_word)] = "info"
    """Least severe line that the peer writes to stderr."""

    @model_validator(mode="before")
    @classmethod
    def _reject_both_spellings(cls, data: object) -> object:
        for key, old_key in _OLD_KEYS.items():
            if isinstance(data, Mapping) and key in data and old_key in data:
                raise ValueError(f"{key} and {old_key} are two names for the same setting. Keep only {key}")
        return data

    @model_serializer(mode="wrap")
    def _dump_with_old_keys(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Use the older spellings in dumps, because every release can read those."""
        return {_OLD_KEYS.get(key, key): value for key, value in dump(self).items()}

    @property
    def secrecy(self) -> Encryption:
        """Alias of ``encryption``."""
        return self.encryption

    @property
    def packing(self) -> bool:
        """Alias of ``compression``."""
        return self.compression

    @property
    def segment(self) -> int:
        """Alias of ``tcp_mss``."""
        return self.tcp_mss


def environment(env: Mapping[str, str] | None = None) -> Mapping[str, str]:
    return os.environ if env is None else env


def as_gloo_from_environment(env: Mapping[str, str] | None = None) -> bool | None:
    env = environment(env)
    return _switch("as_gloo", None, env) if env.get("FROGZMQ_AS_GLOO") else None


def store_variable(round_id: str, machines: int, address: str, port: int) -> str:
    """FROGZMQ_STORE for ranks that are started with this MASTER_ADDR and MASTER_PORT."""
    return f"{round_id}/{machines}/{address}:{port}"


def store_from_environment(env: Mapping[str, str] | None = None) -> tuple[str, int]:
    """The round and the number of its machines whose store ``env://`` is to use; empty: torch's own.

    Only where MASTER_ADDR and MASTER_PORT are still the launcher's: a job that a rank starts by itself with
    others is not meant.
    """
    env = environment(env)
    round_id, _, rest = env.get("FROGZMQ_STORE", "").partition("/")
    machines, _, master = rest.partition("/")
    if not master or master != f"{env.get('MASTER_ADDR')}:{env.get('MASTER_PORT')}":
        return "", 0
    return round_id, int(machines)


def set_for_children(name: str, value: str) -> None:
    os.environ[name] = value


def load_config(path: Path | None = None, env: Mapping[str, str] | None = None) -> PeerConfig:
    """Read the peer's settings from ``path``, else from the file in FROGZMQ_CONFIG, else the defaults."""
    env = environment(env)
    if path is None and env.get("FROGZMQ_CONFIG"):
        path = Path(env["FROGZMQ_CONFIG"])
    values = {}
    if path is not None:
        path = follow(path, env, "path of the settings")
        values = read_toml(path)
        folder = values.get("arena_dir")
        if isinstance(folder, str) and folder:
            values["arena_dir"] = os.fspath(
                path.absolute().parent / follow(folder, env, f"{path}: arena_dir")
            )
    if env.get("FROGZMQ_LOG_LEVEL"):
        values["log_level"] = _choice("FROGZMQ_LOG_LEVEL", env["FROGZMQ_LOG_LEVEL"], get_args(LogLevel))
    return as_settings(str(path), values, PeerConfig)


M = TypeVar("M", bound=BaseModel)


def read_settings(path: Path, model: type[M]) -> M:
    return as_settings(str(path), read_toml(path), model)


def as_settings(source: str, data: object, model: type[M]) -> M:
    try:
        return model.model_validate(data)
    except ValidationError as error:
        details = error.errors()
        texts = [explain(source, each, model, data) for each in details[:MAX_ERRORS_SHOWN]]
        if len(details) > MAX_ERRORS_SHOWN:
            texts.append(f"and {len(details) - MAX_ERRORS_SHOWN} more problems")
        raise ConfigError("; ".join(texts)) from None


def explain(source: str, detail: ErrorDetails, model: type[BaseModel], data: object) -> str:
    key = ".".join(str(part) for part in detail["loc"])
    message = detail["msg"].removeprefix("Value error, ")
    found = _written(data, detail)
    if detail["type"] == "extra_forbidden":
        known = _keys_of(model)
        last = str(detail["loc"][-1])
        return f"{source}: unknown key {key!r}{_nearest(last, known)}; known: {', '.join(known)}"
    if detail["type"] == "missing":
        return f"{source}: {key} is missing"
    if isinstance(found, (dict, list)):
        return f"{source}: {key}: {message}" if key else f"{source}: {message}"
    shown = f"{source}: {key} = {repr(found)[:_MOST_SHOWN]} is not allowed"
    if detail["type"] == "value_error" or message.startswith("Input should be "):
        return f"{shown}; it must be {message.removeprefix('Input should be ')}"
    return f"{shown}: {message[:1].lower()}{message[1:]}"


def _written(data: object, detail: ErrorDetails) -> object:
    """The value as it stands in the file: a unit may have been worked out of it since."""
    for part in detail["loc"]:
        try:
            data = data[part]  # type: ignore[index]  # a table or a list, as its model has found
        except (TypeError, LookupError):
            return detail["input"]
    return data


def _keys_of(model: type[BaseModel]) -> list[str]:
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
    """What a group is made with: arguments first, then the variables of these names, then the defaults."""
    env = environment(env)
    return GroupOptions(
        mode=Mode(_setting("mode", mode, env, Mode.AUTO)),
        order=Order(_setting("order", order, env, Order.MACHINE)),
        receipts=_switch("receipts", receipts, env),
        verify=_switch("verify", verify, env),
    )


def unknown_variables(env: Mapping[str, str] | None = None) -> list[str]:
    """One text per FROGZMQ_* variable that nothing reads, with the nearest known name."""
    return [
        f"unknown variable {name}{_nearest(name, VARIABLES, 'FROGZMQ_')}; known: {', '.join(VARIABLES)}"
        for name in sorted(environment(env))
        if name.startswith("FROGZMQ_") and name not in VARIABLES
    ]


def warn_unknown_variables(env: Mapping[str, str] | None = None) -> None:
    for text in unknown_variables(env):
        if text not in _warned:
            _warned.add(text)
            warnings.warn(f"frogzmq: {text}", stacklevel=2)


_warned: set[str] = set()


def _setting(name: str, given: str | None, env: Mapping[str, str], default: Mode | Order) -> str:
    variable = f"FROGZMQ_{name.upper()}"
    where, value = (name, given) if given is not None else (variable, env.get(variable) or default)
    return _choice(where, str(value), [str(member) for member in type(default)])


_SWITCH = {"1": True, "true": True, "yes": True, "on": True}
_SWITCH |= {"0": False, "false": False, "no": False, "off": False, "": False}


def _switch(name: str, given: bool | None, env: Mapping[str, str]) -> bool:
    if given is not None and not isinstance(given, bool):
        raise ConfigError(f"{name}: {given!r} is not allowed; it must be True or False")
    variable = f"FROGZMQ_{name.upper()}"
    value = env.get(variable, "").strip().lower()
    if given is None and value not in _SWITCH:
        raise ConfigError(f"{variable}: {value!r} is not known; allowed: 1 or 0")
    return _SWITCH[value] if given is None else given


def _choice(where: str, value: str, allowed: Iterable[str]) -> str:
    names = list(allowed)
    word = value.strip().lower()  # a file of variables that Windows saved leaves a carriage return behind
    if word in names:
        return word
    raise ConfigError(f"{where}: {value!r} is not known{_nearest(value, names)}; allowed: {', '.join(names)}")


def _nearest(name: str, known: Iterable[str], prefix: str = "") -> str:
    """``prefix`` is what all names have, and would make any two look alike."""
    bare = {each.removeprefix(prefix).lower(): each for each in known}
    close = difflib.get_close_matches(name.removeprefix(prefix).lower(), bare, n=1, cutoff=0.5)
    return f" (did you mean {bare[close[0]] if prefix else repr(close[0])}?)" if close else ""


# ------------------------------------------------- directories, for this process's environment
SOCKET_NAME = directories.SOCKET_NAME
MAX_SOCKET_PATH = directories.MAX_SOCKET_PATH


def locate_runtime_dir(
    env: Mapping[str, str] | None = None, explicit: Path | None = None
) -> tuple[Path, str]:
    """The runtime directory of this machine's peer, and the setting that selects it. Creates nothing."""
    return directories.locate(environment(env), explicit)


def runtime_dir(env: Mapping[str, str] | None = None, explicit: Path | None = None) -> Path:
    """The runtime directory, created if it is missing. ``ConfigError`` if it cannot be used."""
    return directories.create(*locate_runtime_dir(env, explicit))


def state_dir(runtime: Path, env: Mapping[str, str] | None = None) -> Path:
    """The directory with the key and the known hosts of the peer of ``runtime``. Creates nothing."""
    return directories.state_dir(runtime, environment(env))


def xdg_dir(variable: str, usual: str, env: Mapping[str, str] | None = None) -> Path | None:
    """An XDG base directory, which may not exist yet. None if it could not be written."""
    return directories.xdg_dir(variable, usual, environment(env))
