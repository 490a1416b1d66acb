"""A lint rule: code that depends on the operating system belongs in ``frogzmq/base/platform/``.

``make check`` runs it. Ruff's ``banned-api`` cannot do this job, because it matches neither name prefixes,
keyword arguments nor paths.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1] / "frogzmq"
# Network namespaces and the link emulator are Linux-only.
EXEMPT = ("base/platform", "workbench/lab", "workbench/bench/lab", "workbench/bench/lan")

# Names that Linux, macOS or Windows lacks, or that mean something else on one of them.
_OS_NAMES = (
    "chown|copy_file_range|E(FD|X)_.*|eventfd.*|exec[lv].*|fchmod|fchown|fdatasync|fork|fstatvfs|gete?[ug]id"
    "|getloadavg|getpgid|getpgrp|getpriority|getsid|kill|killpg|memfd_.*|mkfifo|name|nice|openpty|pidfd_.*"
    "|pipe2|posix_.*|preadv?|pwritev?|readv|register_at_fork|sched_.*|sendfile|set_blocking|setpgid"
    "|setpriority|setsid|statvfs|sysconf|uname|wait.*|writev|W[A-Z]+"
    "|O_(CLOEXEC|DIRECT|DIRECTORY|NOFOLLOW|NONBLOCK|PATH|TMPFILE)"
)
_SOCKET_NAMES = (
    "AF_(NETLINK|PACKET|UNIX)|MSG_(DONTWAIT|NOSIGNAL)|SCM_.*|SO_(PEERCRED|RCVTIMEO|REUSEPORT|SNDTIMEO)"
    "|SOCK_(CLOEXEC|NONBLOCK|SEQPACKET)|TCP_(?!NODELAY).*|(recv|send)_fds"
)
BANNED_NAME = re.compile(
    r"(fcntl|grp|msvcrt|posix|pty|pwd|resource|select|termios|tty|winreg|_winapi)"
    rf"|os\.({_OS_NAMES})|socket\.({_SOCKET_NAMES})"
    r"|signal\.(SIG(?!INT$|TERM$|ABRT$|SEGV$|_DFL$|_IGN$).*|alarm|pause|pthread_.*|setitimer)"
    r"|time\.(CLOCK_.*|clock_gettime.*)|mmap\.(MAP|MADV|PROT)_.*|ctypes\.(CDLL|WinDLL|cdll|windll)"
    r"|sys\.platform"
    r"|shutil\.rmtree|os\.(remove|replace|unlink)"  # on Windows, they fail for read-only files
)
BANNED_KEYWORDS = {"creationflags", "dir_fd", "pass_fds", "preexec_fn", "start_new_session"}
BANNED_PATH = re.compile(r"/(proc|sys|dev)(/\S*)?|ipc://\S*")


def _uses(node: ast.AST) -> Iterator[str]:
    """Yield each banned name, keyword argument or path that ``node`` itself uses."""
    match node:
        case ast.Import(names=aliases):
            yield from filter(BANNED_NAME.fullmatch, (alias.name for alias in aliases))
        case ast.ImportFrom(module=str(module), names=aliases):
            yield from filter(
                BANNED_NAME.fullmatch, [module, *(f"{module}.{alias.name}" for alias in aliases)]
            )
        case ast.Attribute(value=ast.Name(id=module), attr=name):
            yield from filter(BANNED_NAME.fullmatch, [f"{module}.{name}"])
        case ast.keyword(arg=name) if name in BANNED_KEYWORDS:
            yield f"{name}="
        case ast.Constant(value=str(text)) if BANNED_PATH.fullmatch(text):
            yield text


def violations(source: str) -> list[tuple[int, str]]:
    """Return the line number and the text of everything in ``source`` that depends on the system."""
    return sorted((node.lineno, use) for node in ast.walk(ast.parse(source)) for use in _uses(node))


def main() -> int:
    found = [
        f"{path.relative_to(PACKAGE.parent)}:{line}: {use} depends on the operating system."
        for path in sorted(PACKAGE.rglob("*.py"))
        if not any(path.is_relative_to(PACKAGE / directory) for directory in EXEMPT)
        for line, use in violations(path.read_text(encoding="utf-8"))
    ]
    if found:
        print(*found, "Use an interface in frogzmq/base/platform/, or add one.", sep="\n")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
