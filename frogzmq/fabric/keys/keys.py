"""This machine's key pair, which is also its identity, and the invite tokens that pair machines.

The key pair is for CURVE, ZeroMQ's encryption mechanism. It is stored in ``keys/peer.key`` as two lines of
Z85, ZeroMQ's text encoding for keys. The peer id is a hash of the public key.

An invite token contains the inviter's public key, a 16-byte secret and a few addresses. The secret is the
seed of a temporary key pair, whose public key the inviter authorizes for a single use. As a result, the
secret is never sent over the connection, recorded traffic cannot be replayed, and a peer with the wrong
secret fails the handshake. Only the inviter's clock decides when a token expires.
"""

from __future__ import annotations

import base64
import ipaddress
import os
import re
import secrets
import struct
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from frogzmq.base.files import decode, explain_os_errors, open_atomic
from frogzmq.base.platform import files
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.messages.base import Identity

KEY_FILE = Path("keys") / "peer.key"
_Z85 = frozenset("0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#")
_HEADER = "# frogzmq peer key: keep it secret; a copy on a second machine makes two peers of one identity"
MAX_ENDPOINTS = 6
TOKEN_PREFIX = "frog-"
_TOKEN_VERSION = 1
_SECRET_BYTES = 16
_CHECKSUM_BYTES = 3
_PORT = struct.Struct("<H")
_ENDPOINT = re.compile(r"tcp://(\[?)([^\[\]\s]+)\]?:(\d+)")


class KeyPair(NamedTuple):
    """CURVE keys as Z85 text of 40 characters each."""

    public: str
    secret: str

    def __repr__(self) -> str:
        """Omit the secret, so that it cannot end up in logs."""
        return f"KeyPair(public={self.public!r})"


@lru_cache(maxsize=1024)  # listing a long sweep needs the same few ids thousands of times
def peer_id_of(public: str) -> PeerId:
    """Derive the peer id from a public key: 16 hex characters of a domain-separated BLAKE3 hash."""
    return PeerId(blake3(public.encode(), derive_key_context="frogzmq 2026 v1 peer id").hexdigest()[:16])


def is_key(text: str) -> bool:
    return len(text) == 40 and _Z85.issuperset(text)


def is_genuine(who: Identity) -> bool:
    """Whether a peer's ID belongs to its key. A peer without encryption has no key."""
    return not who.key or (is_key(who.key) and peer_id_of(who.key) == who.peer)


def format_key(key: str) -> str:
    """Format a public key as 64 hex digits, which need no quoting in a shell or a configuration file."""
    from zmq.utils import z85

    return str(z85.decode(key).hex())


def read_key(text: str) -> str:
    """Parse a public key in hex or Z85 and return it as Z85. Raises ``ConfigError`` if it is invalid."""
    from zmq.utils import z85

    if is_key(text):
        return text
    try:
        raw = bytes.fromhex(text)
    except ValueError:
        raw = b""
    if len(raw) != 32:
        raise ConfigError(
            f"{text[:80]!r} is not a public key. A key has 64 hex digits. Run `frogzmq keygen` on a machine "
            "to print its key."
        )
    return str(z85.encode(raw).decode())


def load_or_create(directory: Path) -> KeyPair:
    """Load the key pair under ``directory``, creating it if needed. Concurrent callers get the same pair.

    Raises:
        ConfigError: If the key cannot be created or read, or if other users can access it.
    """
    path = directory / KEY_FILE
    if not path.exists():
        _create(path)
    return load(path)


def load(path: Path) -> KeyPair:
    data = read_private(path, "this machine's key", max_bytes=1024)
    lines = [line.strip() for line in decode(data, lenient=True).splitlines()]
    keys = [line for line in lines if line and not line.startswith("# ")]
    if len(keys) != 2 or not all(is_key(key) for key in keys):
        raise ConfigError(
            f"{path} is not a valid key file. It must have two lines of 40 characters, the public and the "
            "secret key. Delete it to generate a new key, which gives this machine a new identity."
        )
    return KeyPair(*keys)


def _create(path: Path) -> None:
    import zmq  # imported here because reading an existing key does not need it

    if not zmq.has("curve"):
        raise ConfigError(
            "This libzmq was built without CURVE, so it cannot encrypt. Install the official pyzmq wheel."
        )
    with explain_os_errors(f"Cannot create this machine's key at {path}", path):
        files.make_private_dir(path.parent)
        check_private(path.parent)
        public, secret = (key.decode() for key in zmq.curve_keypair())
        with open_atomic(path, private=True, overwrite=False) as file:  # another process may be first
            file.write(f"{_HEADER}\n{public}\n{secret}\n".encode())


def read_private(path: Path, description: str, max_bytes: int) -> bytes:
    """Read up to ``max_bytes`` of a file. Raises ``ConfigError`` if it is unreadable or not private."""
    with explain_os_errors(f"Cannot read {description} from {path}", path):
        fd = files.open_file(path, os.O_RDONLY, follow_symlinks=False)
    with open(fd, "rb") as file:
        check_private(path.parent)
        check_private(path, fd)
        return file.read(max_bytes)


def check_private(path: Path, fd: int | None = None) -> None:
    """Raise ``ConfigError`` if another user owns or can access a file or directory that holds secrets.

    If ``path`` is already open as ``fd``, the open file is checked.
    """
    with explain_os_errors(f"Cannot read this machine's key from {path}", path):
        access = files.access_of(path if fd is None else fd)
    kind = "directory" if access.is_directory else "file"
    if not access.is_own:
        raise ConfigError(
            f"The {kind} {path} belongs to user {access.owner}, not to the current user "
            f"({files.current_user()})."
        )
    if not access.is_private:
        permissions = access.permissions.replace("mode 0", "mode ")  # as chmod takes it
        raise ConfigError(
            f"Other users can access the {kind} {path} ({permissions}), so the key may have leaked. "
            "Delete the key to generate a new one. If you are sure that it has not leaked, run: "
            f"{files.make_private_command(path)}"
        )


class Token(NamedTuple):
    """A decoded invite token. ``key`` (the public key, in Z85) and ``endpoints`` are the inviter's."""

    key: str
    secret: bytes
    endpoints: tuple[str, ...]

    def __repr__(self) -> str:
        """Omit the secret, so that it cannot end up in logs."""
        return f"Token(key={self.key!r}, endpoints={self.endpoints!r})"

    def key_pair(self) -> KeyPair:
        """Derive the temporary key pair that the invited machine connects with."""
        return derive_key_pair(self.secret, "frogzmq 2026 v1 invitation")


def derive_key_pair(seed: bytes, context: str) -> KeyPair:
    """Derive the same key pair on every machine that has ``seed``. ``context`` separates the uses."""
    import zmq
    from zmq.utils import z85

    secret = z85.encode(blake3(seed, derive_key_context=context).digest())
    return KeyPair(zmq.curve_public(secret).decode(), secret.decode())


def make_token(key: str, endpoints: list[str]) -> Token:
    return Token(key, secrets.token_bytes(_SECRET_BYTES), tuple(endpoints[:MAX_ENDPOINTS]))


def write_token(token: Token) -> str:
    """Encode a token as ``frog-`` followed by 75 to 120 URL-safe Base64 characters."""
    from zmq.utils import z85

    # The body has 1 version byte, the 32-byte public key, the secret and the endpoints.
    body = bytes((_TOKEN_VERSION,)) + z85.decode(token.key) + token.secret
    body += b"".join(_encode_endpoint(endpoint) for endpoint in token.endpoints)
    return encode_word(TOKEN_PREFIX, body)


def read_token(text: str) -> Token:
    """Parse a pasted token. Raises ``ConfigError`` if it is invalid or incomplete."""
    from zmq.utils import z85

    body = decode_word(TOKEN_PREFIX, text)
    # The first 33 bytes of the body are the version byte and the 32-byte public key.
    if len(body) < 33 + _SECRET_BYTES:
        raise ConfigError(
            "This is not a complete invite token. A token is one long word that starts with "
            f"{TOKEN_PREFIX!r}. Copy it again from the output of `frogzmq invite`."
        )
    if body[0] != _TOKEN_VERSION:
        raise ConfigError(
            "This token was created by a different release of frogzmq. "
            "Install the same release on all machines."
        )
    key = z85.encode(body[1:33]).decode()
    rest = body[33:]
    return Token(key, rest[:_SECRET_BYTES], _decode_endpoints(rest[_SECRET_BYTES:]))


def encode_word(prefix: str, body: bytes) -> str:
    """Return a word that users can paste: ``prefix``, and ``body`` with a checksum in URL-safe Base64."""
    checksum = blake3(body).digest(_CHECKSUM_BYTES)
    return prefix + base64.urlsafe_b64encode(body + checksum).decode().rstrip("=")


def decode_word(prefix: str, text: str) -> bytes:
    """Return the body of a pasted word, or no bytes if that is invalid or incomplete."""
    # Tolerate surrounding quotes, a leading `frogzmq join`, and line breaks added by mail and chat programs.
    word = "".join(text.split()).strip("'\"`<>.,").removeprefix("frogzmqjoin").lstrip("'\"`<")
    try:
        body = base64.urlsafe_b64decode(word.removeprefix(prefix) + "==")[:-_CHECKSUM_BYTES]
    except ValueError:
        return b""
    return body if encode_word(prefix, body) == word else b""


def _encode_endpoint(endpoint: str) -> bytes:
    """Encode an endpoint as a length byte, the host and the port.

    The length byte is 4 or 16 for an IP address, and 32 plus the length for a host name.
    """
    match = _ENDPOINT.fullmatch(endpoint)
    assert match is not None, endpoint
    host = match[2]
    port = _PORT.pack(int(match[3]))
    try:
        packed = ipaddress.ip_address(host).packed
        return bytes((len(packed),)) + packed + port
    except ValueError:
        name = host.encode("ascii")[:200]
        return bytes((32 + len(name),)) + name + port


def _decode_endpoints(data: bytes) -> tuple[str, ...]:
    """Decode a sequence of endpoints that were encoded by ``_encode_endpoint``."""
    endpoints = []
    while data:
        size = data[0] if data[0] < 32 else data[0] - 32
        host = data[1 : 1 + size]
        port = data[1 + size : 3 + size]
        if len(port) != 2 or (data[0] < 32 and size not in (4, 16)):
            raise ConfigError(
                "This token contains an invalid address. Create a new one with `frogzmq invite`."
            )
        text = host.decode("ascii", "replace") if data[0] >= 32 else str(ipaddress.ip_address(host))
        text = f"[{text}]" if size == 16 and data[0] < 32 else text
        endpoints.append(f"tcp://{text}:{_PORT.unpack(port)[0]}")
        data = data[3 + size :]
    return tuple(endpoints)
