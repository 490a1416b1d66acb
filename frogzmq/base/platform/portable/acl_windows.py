"""Windows access control lists (ACLs), which replace the mode bits that Windows ignores.

Accounts are identified by their security identifiers (SIDs) in text form, such as ``S-1-5-18``.
"""

from __future__ import annotations

import ctypes
import os
import sys
from ctypes import byref, wintypes
from functools import cache
from pathlib import Path

assert sys.platform == "win32"  # tells mypy to skip this module elsewhere

_SYSTEM = "S-1-5-18"
_ADMINISTRATORS = "S-1-5-32-544"
_EVERYONE = "S-1-1-0"
_OWNER_PLACEHOLDERS = ("S-1-3-0", "S-1-3-4")  # CREATOR OWNER and OWNER RIGHTS
_TOKEN_QUERY = 0x8
_TOKEN_USER = 1
_FILE_OBJECT = 1
_OWNER_AND_DACL = 0x1 | 0x4
_ALLOW_ENTRY_TYPES = (0, 9)  # ACCESS_ALLOWED_ACE and its conditional variant
_SID_OFFSET = 8  # in those entries
_NAME_CHARS = 256


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", wintypes.LPVOID), ("inherit", wintypes.BOOL))


_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.GetCurrentProcess.restype = wintypes.HANDLE


def last_error(path: Path | None = None) -> OSError:
    """Return the exception for the Windows call that has just failed."""
    return _error(ctypes.get_last_error(), path)


def _error(code: int, path: Path | None = None) -> OSError:
    text = ctypes.FormatError(code).rstrip(". \r\n")
    return OSError(None, text, None if path is None else os.fspath(path), code)


def _check(succeeded: int) -> None:
    if not succeeded:
        raise last_error()


def _sid_text(address: int | None) -> str:
    text = wintypes.LPWSTR()
    _check(_advapi32.ConvertSidToStringSidW(wintypes.LPVOID(address), byref(text)))
    try:
        return text.value or ""
    finally:
        _kernel32.LocalFree(text)


@cache
def current_sid() -> str:
    token = wintypes.HANDLE()
    process = wintypes.HANDLE(_kernel32.GetCurrentProcess())
    _check(_advapi32.OpenProcessToken(process, _TOKEN_QUERY, byref(token)))
    try:
        user = (wintypes.LPVOID * 32)()  # a TOKEN_USER, which starts with a pointer to the SID after it
        size = wintypes.DWORD()
        _check(_advapi32.GetTokenInformation(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(size)))
        return _sid_text(user[0])
    finally:
        _kernel32.CloseHandle(token)


def is_trusted(sid: str) -> bool:
    """Whether an account is this user, or can read everything anyway.

    Files that an elevated shell creates belong to the Administrators group instead of the user.
    """
    return sid in (current_sid(), _SYSTEM, _ADMINISTRATORS)


@cache
def private_attributes(*, inheritable: bool) -> ctypes._Pointer[_SecurityAttributes]:
    """Return the SECURITY_ATTRIBUTES for a new private object. It inherits nothing from its directory."""
    inheritance = "OICI" if inheritable else ""
    entries = "".join(f"(A;{inheritance};FA;;;{sid})" for sid in (current_sid(), _SYSTEM))
    descriptor = wintypes.LPVOID()  # cached, so never freed
    _check(
        _advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(
            f"O:{current_sid()}D:P{entries}", 1, byref(descriptor), None
        )
    )
    return ctypes.pointer(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))


def read(handle: int) -> tuple[str, list[str]]:
    """Return the owner of an open file, and the other untrusted accounts that its ACL admits."""
    owner, acl, descriptor = wintypes.LPVOID(), wintypes.LPVOID(), wintypes.LPVOID()
    outputs = (byref(owner), None, byref(acl), None, byref(descriptor))
    code = _advapi32.GetSecurityInfo(wintypes.HANDLE(handle), _FILE_OBJECT, _OWNER_AND_DACL, *outputs)
    if code:
        raise _error(code)
    try:
        owner_sid = _sid_text(owner.value) if owner else _EVERYONE
        admitted = _admitted(acl) if acl else [_EVERYONE]  # FAT has no ACLs
    finally:
        _kernel32.LocalFree(descriptor)
    others = (sid for sid in admitted if not is_trusted(sid) and sid not in _OWNER_PLACEHOLDERS)
    return owner_sid, list(dict.fromkeys(others))


def _admitted(acl: wintypes.LPVOID) -> list[str]:
    sids = []
    entry = ctypes.POINTER(ctypes.c_ubyte)()
    index = 0
    while _advapi32.GetAce(acl, index, byref(entry)):
        if entry[0] in _ALLOW_ENTRY_TYPES:
            sids.append(_sid_text(ctypes.addressof(entry.contents) + _SID_OFFSET))
        index += 1
    return sids


def account_name(sid: str) -> str:
    """Return the name of an account, or its SID if it has none."""
    binary = wintypes.LPVOID()
    _check(_advapi32.ConvertStringSidToSidW(sid, byref(binary)))
    name, domain = ctypes.create_unicode_buffer(_NAME_CHARS), ctypes.create_unicode_buffer(_NAME_CHARS)
    name_size, domain_size, kind = wintypes.DWORD(_NAME_CHARS), wintypes.DWORD(_NAME_CHARS), wintypes.DWORD()
    _advapi32.LookupAccountSidW(None, binary, name, byref(name_size), domain, byref(domain_size), byref(kind))
    _kernel32.LocalFree(binary)
    return name.value or sid
