"""The form in which a chunk travels to an AES port. These functions may be called from any thread.

numpy and cryptography are imported on first use, so a peer that never transfers chunks does not load them.
cryptography releases the GIL from version 50 on. With older ones, only one thread encrypts at a time.
"""

from __future__ import annotations

import secrets
from typing import Any, NamedTuple

from frogzmq.errors import WireError
from frogzmq.wire import frames as codec
from frogzmq.wire.frames import KEY_BYTES, NAME_BYTES

NONCE = bytes(12)  # A constant nonce is safe because each key encrypts only one chunk.
TAG_BYTES = 16  # size of the authentication tag that AES-GCM appends


class AesChunk(NamedTuple):
    """A chunk that is ready to be sent to an AES port."""

    head: bytes  # the encoded ``ChunkHeader``
    name: bytes  # the first frame on the AES port
    payload: Any  # the second frame
    announcement: bytes  # It contains the key, so it must be sent on an encrypted connection.

    @classmethod
    def encrypted(cls, head: bytes, payload: Any) -> AesChunk:
        """Encrypt a chunk with a new random key."""
        name = secrets.token_bytes(NAME_BYTES)
        key = secrets.token_bytes(KEY_BYTES)
        return cls(head, name, encrypt_chunk(payload, key, head), codec.announce_encrypted(name, key, head))

    @classmethod
    def plaintext(cls, head: bytes, payload: Any) -> AesChunk:
        return cls(head, head, payload, codec.announce(head))


def encrypt_chunk(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Encrypt ``payload`` with ``key``, which must never be reused. ``head`` is the associated data."""
    import numpy as np
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    out = np.empty(len(payload) + TAG_BYTES, np.uint8).data  # A zeroed buffer would take 50% longer.
    if hasattr(AESGCM, "encrypt_into"):  # cryptography 47 and later, which saves a copy
        AESGCM(key).encrypt_into(NONCE, payload, head, out)
    else:
        out[:] = AESGCM(key).encrypt(NONCE, payload, head)
    return out


def decrypt_chunk(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Decrypt the output of ``encrypt_chunk``. Raises ``WireError`` if the payload or header was modified."""
    import numpy as np
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if len(payload) < TAG_BYTES:
        raise WireError(f"An encrypted chunk of {len(payload)} bytes is too short to be valid.")
    out = np.empty(len(payload) - TAG_BYTES, np.uint8).data
    try:
        if hasattr(AESGCM, "decrypt_into"):
            AESGCM(key).decrypt_into(NONCE, payload, head, out)
        else:
            out[:] = AESGCM(key).decrypt(NONCE, payload, head)
    except InvalidTag:
        raise WireError("An encrypted chunk was modified in transit.") from None
    return out
