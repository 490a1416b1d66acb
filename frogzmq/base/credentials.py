"""Recognizes the files that hold credentials. They leave this machine only if the user names them."""

from __future__ import annotations

import os
import re
from contextlib import suppress

MAX_KEY_BYTES = 64 << 10  # A private key may follow a chain of certificates.

_PUBLIC = re.compile(r".*\.(example|sample|template|dist|pub)|(example|sample|template)\.env")
_VARIABLES = re.compile(r"\.env(\..*)?")  # also as a directory
_NAMES = re.compile(
    r"[._]netrc|\.(git-credentials|pypirc|npmrc|pgpass|envrc|s3cfg|boto)|id_(rsa|dsa|ecdsa|ed25519)(_sk)?"
    r"|(kaggle|(application_default_)?credentials|client_secret.*|service[-_]account.*)\.json"
    r"|rclone\.conf|secrets\.toml|.+\.(env|p12|pfx|ppk)"
)
_PATHS = re.compile(
    r"/(\.(ssh|aws|azure|gnupg|kube|config/gcloud)/"
    r"|(\.docker/config\.json|\.dvc/config\.local|\.?huggingface/(token|stored_tokens)|keys/peer\.key)$)"
)
_POSSIBLE_KEYS = re.compile(r".*[._-](key|pem|rsa|ed25519)")
_POSSIBLE_SMALL_KEYS = re.compile(r"[^.]*|.*-[0-9a-f]{6,}\.json")  # as ssh-keygen and Google name them
_BACKUP = re.compile(r"(\.(bak|backup|old|orig)|~)$")
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY")
_TOKEN_FILES = re.compile(r".*(api|secret|master|token|wandb|openai).*")
_TOKEN = re.compile(rb"\s*[\w+/=.-]{20,}\s*")


def is_credential(path: str) -> bool:
    """Return whether an absolute path is a credential. For a symbolic link, also test its target."""
    name = _BACKUP.sub("", os.path.basename(path).lower())
    if _PUBLIC.fullmatch(name):
        return False
    if _VARIABLES.fullmatch(name):
        return True
    if _NAMES.fullmatch(name) or _PATHS.search(path.replace(os.sep, "/").lower()):
        return not os.path.isdir(path)
    has_key_name = _POSSIBLE_KEYS.fullmatch(name)  # datasets have such names too
    if (has_key_name or _POSSIBLE_SMALL_KEYS.fullmatch(name)) and os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            start = file.read(MAX_KEY_BYTES) if has_key_name or os.path.getsize(path) < MAX_KEY_BYTES else b""
            is_token = _TOKEN_FILES.fullmatch(name) and _TOKEN.fullmatch(start)
            return bool(is_token or _PRIVATE_KEY.search(start))
    return False
