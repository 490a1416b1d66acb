"""Quotes commands for messages, so that the user can paste them into this system's shell."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Sequence


def quote(word: str | os.PathLike[str]) -> str:
    """Quote one word of a command."""
    return (_quote_for_windows if sys.platform == "win32" else _quote)(os.fspath(word))


def quote_operand(word: str) -> str:
    """Quote a command's last argument, which must not be taken for an option."""
    return f"-- {quote(word)}" if word.startswith("-") else quote(word)


def shell_command(arguments: Sequence[str | os.PathLike[str]]) -> str:
    return " ".join(map(quote, arguments))


def _quote_for_windows(word: str) -> str:
    """Quote a word for both PowerShell and cmd.exe. If no form suits both, it is for PowerShell."""
    if re.fullmatch(r"[\w.:/\\+-]+", word):
        return word
    if re.search('[$`%"“”„]', word):
        return "'" + re.sub("['‘’‚‛]", r"\g<0>\g<0>", word) + "'"  # PowerShell accepts typographic quotes
    return '"' + re.sub(r"\\+\Z", r"\g<0>\g<0>", word) + '"'


def _quote(word: str) -> str:
    """Quote a word for a POSIX shell. Control characters are spelled out, so that it is safe to print."""
    if word.isprintable():
        return shlex.quote(word)
    plain = set(range(0x20, 0x7F)) - set(b"'\\")
    return "$'" + "".join(chr(byte) if byte in plain else f"\\{byte:03o}" for byte in os.fsencode(word)) + "'"
