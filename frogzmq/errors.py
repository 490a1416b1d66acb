"""The exceptions that frogzmq raises.

All of them derive from `FrogError`. An error that a `torch.distributed` call raises is also a
`torch.distributed.DistBackendError`, because `frogzmq.backend.errors` defines subclasses that have the same
names and inherit from both. A frogzmq bug inside a rank raises `AssertionError`, never a `FrogError`.
"""

from __future__ import annotations

__all__ = [
    "ConfigError",
    "ContentNotFound",
    "DeadlineExceeded",
    "DuplicateIdentity",
    "FrogError",
    "GroupBroken",
    "IntegrityError",
    "InternalError",
    "Mismatch",
    "PeerUnreachable",
    "RankLost",
    "ServiceUnavailable",
    "StoreFull",
    "VersionMismatch",
    "WireError",
    "from_code",
]


class FrogError(Exception):
    """Base class of all frogzmq errors. Catch it to handle any of them.

    The message says what happened and where. `frogzmq doctor` checks this machine for common causes, and
    `frogzmq events` shows what happened recently.
    """


class ConfigError(FrogError):
    """A setting, argument or file is invalid, or the API was used incorrectly.

    The message names the setting, where it came from, and the allowed values. Correct it and start again.
    """


class WireError(FrogError):
    """Data received from another process violates the protocol.

    Check that the machine that sent it runs the same frogzmq release, and that its memory is not faulty.
    """


class VersionMismatch(WireError):
    """Another machine, or this machine's peer, uses a different protocol version.

    The message names both versions. Install the same frogzmq release on all machines. If this machine's peer
    is still running an older release, `frogzmq peer --restart` replaces it, which ends the jobs that use it.
    """

    def __init__(self, ours: int, theirs: int, who: str = "the other side") -> None:
        self.ours = ours
        self.theirs = theirs
        # Other code, including other releases, searches for "protocol version mismatch" and "speaks N".
        super().__init__(
            f"protocol version mismatch: this side speaks {ours}, {who} speaks {theirs}. "
            "Install the same frogzmq release on both machines."
        )


class IntegrityError(WireError):
    """Data does not match its digest, or ranks disagree about data that must be identical.

    Raised if a machine repeatedly sends corrupt chunks, if a comparison of receipts or fingerprints fails, if
    all checkpoints of a `Team` are damaged, or if only one member keeps computing NaN. Do not use the
    affected results. Check the hardware and the frogzmq release of the machine that the message names.
    """


class StoreFull(FrogError):
    """There is not enough space in shared memory, on a disk, or in a job's key-value store.

    The message says which one is full. For shared memory, raise the peer's `arena_bytes` setting or enlarge
    `/dev/shm`. For a disk, free up space on it. For a job's store, delete keys or store smaller values.
    """


class PeerUnreachable(FrogError):
    """This machine's peer or another machine cannot be reached.

    Raised if the local peer fails to start or exits, if no address of another machine accepts a connection,
    or if large packets to that machine are dropped. Run `frogzmq doctor` to check this machine, and
    `frogzmq doctor NAME` to check the connection to another one.
    """


class ServiceUnavailable(PeerUnreachable):
    """A machine is reachable, but the process that should handle a request, such as a worker, is not running.

    Start that process on the machine, and try again.
    """


class DuplicateIdentity(FrogError):
    """Two running processes claim the same peer identity or the same rank.

    Stop the process that the message names, or correct the ranks. To run two peers on one machine, give each
    its own `FROGZMQ_RUNTIME_DIR`. If a cloned disk duplicated a key, delete the key file on the clone and
    pair that machine again.
    """


class GroupBroken(FrogError):
    """A process group has failed or was closed, and cannot run further operations.

    This is also the base class of `Mismatch`, `RankLost` and `InternalError`. Do not use the outputs of the
    failed operation. Create a new group, reconfigure this one, or let the launcher restart the job.
    """


class Mismatch(GroupBroken):
    """Ranks disagree about an operation or about the group's configuration.

    Raised if ranks call different collectives, pass different shapes or dtypes, or use different options or
    world sizes. A `Team` raises it if a joining member has a different model, dataset size or arguments. The
    message shows both sides, and output tensors are left unchanged. Make the calls identical on all ranks.
    """


class RankLost(GroupBroken):
    """A rank that an operation needs has crashed, raised an exception or left the group.

    The message names the rank. Look at that rank's own output first, because it usually has the cause. To
    keep training when ranks fail, use `Team` or an elastic launcher.
    """


class InternalError(GroupBroken):
    """A peer hit a bug in frogzmq while it was working on this group.

    The peer's other groups keep running. Please report the bug with the traceback from `peer.log` on that
    machine. `frogzmq doctor` shows the directory of that file.
    """


class ContentNotFound(FrogError):
    """No reachable machine can supply the content with a digest, or some of its chunks.

    The message says which machines were asked. `frogzmq store list` shows which machine holds what.
    """


class DeadlineExceeded(FrogError):
    """An operation, a rendezvous or a `Team` step did not finish within its timeout.

    The message says what was still missing and from which rank or machine. Run `frogzmq peek` on any machine
    to see which ranks are waiting for which. If the job is only slow, raise the `timeout`.
    """


# Errors are sent between processes with their class name as the code, so a rank can raise the same class.
_BY_CODE = {name: kind for name, kind in vars().items() if isinstance(kind, type)}


def from_code(code: str, text: str) -> FrogError:
    """Rebuild an error that another process sent as a class name (``code``) and a message (``text``)."""
    if code == VersionMismatch.__name__:
        mismatch = VersionMismatch(0, 0)  # placeholders; the message contains the real versions
        mismatch.args = (text,)
        return mismatch
    error: FrogError = _BY_CODE.get(code, FrogError)(text)
    return error
