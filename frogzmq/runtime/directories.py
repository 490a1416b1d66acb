"""Where this machine's peer keeps its socket (the runtime directory) and its key (the state directory).

A peer's *identity* is its key. A user has one *default identity* per machine, whose key is in
``$XDG_STATE_HOME/frogzmq``. If the peer with that identity is running, its directory is the default runtime
directory. A new peer uses ``$XDG_RUNTIME_DIR/frogzmq``, or a directory under the system's temporary directory
if that variable is not set (cron, ``su``, system units). Any other runtime directory has its own identity,
whose key is stored in that directory.

Relative paths in XDG variables are ignored, as the specification requires. ``frogzmq.config`` calls these
functions with the process's environment.
"""

from __future__ import annotations

import hashlib
import os
import platform
import socket
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.files import describe_os_error, expand_path, read_json
from frogzmq.platform.files import home_dir
from frogzmq.runtime import beacon, process

SOCKET_NAME = "peer.sock"
LOCK_NAME = "peer.lock"  # holds the pid of the running peer
LOG_NAME = "peer.log"
STATE_LINK = "state"  # in a runtime directory of the default identity: a link to the state directory in use
PRIVATE_SUBDIR = "frogzmq-private"  # used inside a runtime directory that other users can enter
MAX_SOCKET_PATH = 107  # bytes that fit into `sockaddr_un.sun_path` on Linux, without the closing zero
LOGIN_RUNTIME_ROOT = Path("/run/user")  # systemd-logind sets XDG_RUNTIME_DIR to a subdirectory of this

_TEMPORARY = "temporary directory"


# ------------------------------------------------------------------------------ runtime directory
def locate(env: Mapping[str, str], explicit: Path | None = None) -> tuple[Path, str]:
    """Return the runtime directory to use, and the name of the setting that selects it. Creates nothing.

    If the peer of the selected identity is running in another directory, that directory is returned. The
    peer's beacon reports it (see ``beacon``).
    """
    path, source = _configured(env, explicit)
    default = is_default(path, env)
    if is_listening(path) if default else os.path.exists(path / SOCKET_NAME):
        return path, source
    answer = beacon.ask_until_settled(beacon_name(path, env))
    if answer is not None and answer.directory is not None and is_listening(answer.directory):
        return answer.directory, source
    return (_peer_without_beacon(env) if default else None) or path, source


def create(path: Path, source: str) -> Path:
    """Create a runtime directory with mode 0700 if it is missing, and return it.

    ``source`` names the setting that selected the directory, for error messages.

    Raises:
        ConfigError: Other users could access it, or its path is too long for a Unix socket.
    """
    path_bytes = len(os.fsencode(path / SOCKET_NAME))
    if path_bytes > MAX_SOCKET_PATH:
        raise ConfigError(
            f"{source}: The socket path {path / SOCKET_NAME} is {path_bytes} bytes long, but Unix sockets "
            f"allow only {MAX_SOCKET_PATH}. Set FROGZMQ_RUNTIME_DIR to a shorter path."
        )
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        # In a world-writable parent, another user could have planted a symbolic link.
        info = path.lstat() if path == _temporary_default() or path.name == PRIVATE_SUBDIR else path.stat()
    except OSError as error:
        raise ConfigError(
            f"{source}: Cannot create the directory {path}: {describe_os_error(error, path)}. "
            "Set FROGZMQ_RUNTIME_DIR to a writable directory."
        ) from None
    _check_private(path, info, source)
    return path


def recreate(path: Path, *, movable: bool) -> Path:
    """Create a running peer's deleted runtime directory again, and return the directory to use from now on.

    If the parent is gone too and ``movable`` is set, the peer moves to the temporary directory. This happens
    when systemd-logind removes ``$XDG_RUNTIME_DIR`` at the last logout, because only logind may create it.
    """
    outer = _outer(path)
    if movable and not (outer.parent.is_dir() and os.access(outer.parent, os.W_OK)):
        return create(_temporary_default(), _TEMPORARY)
    if path == _temporary_default():
        return create(path, _TEMPORARY)
    return create(_private_dir(path) if path == outer else path, "runtime dir")


def is_listening(directory: Path) -> bool:
    """Whether a peer accepts connections in ``directory``."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as sock:
        try:
            sock.connect(os.fspath(directory / SOCKET_NAME))
        except OSError as error:
            return isinstance(error, BlockingIOError)  # its backlog is full
    return True


def locking_pid(directory: Path) -> int | None:
    """Return the pid in the lock file, or None. A peer erases its pid when it exits, unless it is killed."""
    try:
        return int((directory / LOCK_NAME).read_bytes())
    except (OSError, ValueError):
        return None


def _configured(env: Mapping[str, str], explicit: Path | None) -> tuple[Path, str]:
    if explicit is not None:
        path = expand_path(explicit, env, "runtime dir").absolute()
        source = "runtime dir"
    elif env.get("FROGZMQ_RUNTIME_DIR"):
        source = "FROGZMQ_RUNTIME_DIR"
        path = expand_path(env[source], env, source).absolute()
    else:
        return _session_default(env)
    return _private_dir(path), source


def _session_default(env: Mapping[str, str]) -> tuple[Path, str]:
    base = env.get("XDG_RUNTIME_DIR", "")
    if os.path.isabs(base) and os.path.isdir(base) and os.access(base, os.W_OK):
        return _private_dir(Path(base) / "frogzmq"), "XDG_RUNTIME_DIR"
    return _temporary_default(), _TEMPORARY


def _temporary_default() -> Path:
    return Path(tempfile.gettempdir()).absolute() / f"frogzmq-{os.getuid()}"


def _usual_defaults() -> list[Path]:
    """Where a login shell and a cron job of this user usually have their runtime directories."""
    return [_private_dir(LOGIN_RUNTIME_ROOT / str(os.getuid()) / "frogzmq"), _temporary_default()]


def _peer_without_beacon(env: Mapping[str, str]) -> Path | None:
    """Find the directory of a default-identity peer that runs a release before 0.3.0 and has no beacon."""
    for path in _usual_defaults():
        try:
            _check_private(path, path.lstat(), _TEMPORARY)
        except (OSError, ConfigError):
            continue
        pid = locking_pid(path)
        peer_env = process.environment_of(pid) if pid else {}
        same_identity = peer_env and _state_root(peer_env) == _state_root(env) and is_default(path, env)
        if same_identity and is_listening(path):
            return path
    return None


def _outer(path: Path) -> Path:
    """The directory that was configured: the parent if ``path`` is the private subdirectory."""
    return path.parent if path.name == PRIVATE_SUBDIR else path


def _private_dir(path: Path) -> Path:
    """Return ``path``, or its ``PRIVATE_SUBDIR`` if other users can enter ``path``.

    Once the subdirectory exists, it stays in use even if ``path`` is made private later.
    """
    try:
        info = path.stat()
    except OSError:
        return path
    owned = stat.S_ISDIR(info.st_mode) and info.st_uid == os.getuid()
    return (
        path / PRIVATE_SUBDIR
        if owned and (info.st_mode & 0o077 or (path / PRIVATE_SUBDIR).is_dir())
        else path
    )


def _check_private(path: Path, info: os.stat_result, source: str) -> None:
    if not stat.S_ISDIR(info.st_mode):
        raise ConfigError(f"{source}: {path} is not a directory. Set FROGZMQ_RUNTIME_DIR to a directory.")
    if info.st_uid != os.getuid():
        shared = info.st_mode & stat.S_ISVTX  # like /tmp
        example = f", such as {path}/frogzmq-{os.getuid()}" if shared else ""
        raise ConfigError(
            f"{source}: {path} belongs to user {info.st_uid}, but you are user {os.getuid()}. "
            f"Set FROGZMQ_RUNTIME_DIR to a directory that you own{example}."
        )
    if info.st_mode & 0o077:
        raise ConfigError(
            f"{source}: {path} is accessible to other users (mode {stat.S_IMODE(info.st_mode):04o}). "
            f"To fix this, run: chmod 700 {path}"
        )


# --------------------------------------------------------------------------------------- identity
def is_default(runtime: Path, env: Mapping[str, str]) -> bool:
    """Whether a runtime directory belongs to the default identity.

    This depends on the directory, not on how it was selected: FROGZMQ_RUNTIME_DIR may name the default one.
    """
    runtime = runtime.absolute()
    if runtime == _session_default(env)[0] or os.path.islink(runtime / STATE_LINK):
        return True
    return runtime in _usual_defaults() and not _has_keys(_own_state(runtime))


def beacon_name(runtime: Path, env: Mapping[str, str]) -> bytes:
    """The name of the beacon of the identity that ``runtime`` belongs to."""
    if is_default(runtime, env):
        return beacon.name_for(f"default {_state_root(env)} {_machine_id()}")
    return beacon.name_for(os.path.realpath(_outer(runtime)))


def state_dir(runtime: Path, env: Mapping[str, str]) -> Path:
    """Return the directory with the key and known hosts of the peer in ``runtime``. Creates nothing."""
    own = _own_state(runtime)
    if not is_default(runtime, env):
        return own
    with suppress(OSError):
        in_use = (runtime / STATE_LINK).readlink()
        if is_listening(runtime):  # commands must edit the files that the running peer reads
            return in_use
    candidates = default_state_dirs(env)
    with_keys = [path for path in candidates if _has_keys(path)]
    if with_keys:
        return next((path for path in with_keys if is_paired(path)), with_keys[0])
    # Without a writable home, the key is created in the runtime directory. A key that is already there stays
    # in use.
    return own if _has_keys(own) or not candidates else candidates[0]


def default_state_dirs(env: Mapping[str, str]) -> list[Path]:
    """Where the default identity's key can be, in order of preference.

    Each machine has its own directory, because several machines may share a home directory. Releases before
    0.3.0 created a second key in the ``-tmp`` directory when ``XDG_RUNTIME_DIR`` was not set.
    """
    root = _state_root(env)
    return [] if root is None else [root / _machine_id(), root / f"{_machine_id()}-tmp"]


def is_paired(state: Path) -> bool:
    """Whether the known hosts in a state directory list any machine."""
    path = state / "keys" / "known.json"
    try:
        return bool(read_json(path, "list of known machines")["machines"])
    except ConfigError:
        return os.path.exists(path)  # a damaged list must be reported, not cause a change of identity
    except (KeyError, TypeError):
        return False


def xdg_dir(variable: str, fallback: str, env: Mapping[str, str]) -> Path | None:
    """An XDG base directory: the value of ``variable``, else ``fallback`` in the home directory.

    The directory may not exist yet. Returns None if this user cannot write there.
    """
    configured = env.get(variable, "")
    home = home_dir(env)
    if os.path.isabs(configured):
        existing = Path(configured)
        while not os.path.exists(existing):  # also False inside a directory that this user may not enter
            existing = existing.parent
        return Path(configured) if existing.is_dir() and os.access(existing, os.W_OK) else None
    return Path(home) / fallback if os.path.isabs(home) and os.access(home, os.W_OK) else None


def _state_root(env: Mapping[str, str]) -> Path | None:
    base = xdg_dir("XDG_STATE_HOME", ".local/state", env)
    return None if base is None else base / "frogzmq"


def _own_state(runtime: Path) -> Path:
    """The state directory of a runtime directory that has its own identity."""
    return runtime.parent if runtime.name == PRIVATE_SUBDIR and _has_keys(runtime.parent) else runtime


def _has_keys(state: Path) -> bool:
    return os.path.isdir(state / "keys")


def _machine_id() -> str:
    """A stable identifier of this machine: a hash of its machine id, or of its host name if it has none."""
    try:
        machine_id = Path("/etc/machine-id").read_text("ascii").strip()
    except (OSError, UnicodeDecodeError):
        machine_id = ""
    return hashlib.sha256((machine_id or platform.node()).encode()).hexdigest()[:16]
