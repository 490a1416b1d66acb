"""Every error that frogzmq raises on purpose. A bug of our own in a rank is an ``AssertionError``, never one
of these.

At the torch surface they are raised as subclasses of ``torch.distributed.DistBackendError`` with the same
names (``frogzmq.backend.errors``).
"""

from __future__ import annotations


class FrogError(Exception):
    """Base of all errors raised on purpose."""


class ConfigError(FrogError):
    """A setting is wrong: says which, where it came from, what is allowed."""


class WireError(FrogError):
    """Bytes received from elsewhere break the protocol."""


class VersionMismatch(WireError):
    """The other side speaks another protocol version."""

    def __init__(self, ours: int, theirs: int, who: str = "the other side") -> None:
        self.ours = ours
        self.theirs = theirs
        super().__init__(
            f"protocol version mismatch: this side speaks {ours}, {who} speaks {theirs}; "
            "install the same frogzmq release on both machines"
        )


class IntegrityError(WireError):
    """Bytes do not match the digest that names them."""


class StoreFull(FrogError):
    """No room for a tensor: says where, how much is needed and how much is free."""


class PeerUnreachable(FrogError):
    """This machine's peer, or another machine, cannot be reached."""


class DuplicateIdentity(FrogError):
    """Two living processes claim the same peer or rank."""


class GroupBroken(FrogError):
    """A process group cannot go on."""


class Mismatch(GroupBroken):
    """Ranks of a group called different operations, shapes, dtypes or options."""


class RankLost(GroupBroken):
    """A rank that an operation needs has died, left or failed."""


class InternalError(GroupBroken):
    """A peer has met a bug of its own while it worked on the group; its log has the traceback."""


class DeadlineExceeded(FrogError):
    """An operation did not finish in its time."""


# Codes that travel between processes, so that a rank raises the class its peer meant.
_BY_CODE = {name: kind for name, kind in vars().items() if isinstance(kind, type)}


def from_code(code: str, text: str) -> FrogError:
    """Rebuild an error that another process described as ``code`` and ``text``."""
    if code == VersionMismatch.__name__:
        mismatch = VersionMismatch(0, 0)  # the text has both numbers
        mismatch.args = (text,)
        return mismatch
    error: FrogError = _BY_CODE.get(code, FrogError)(text)
    return error
