"""``FrogStore``: a ``torch.distributed.Store`` whose keys live on the machines of a job, and on no server.

One object is one view of the store of one round (``core.jobs.kv_store`` has what it promises). Every call
ends within the store's timeout. Errors are of the torch surface: a timeout is a ``DistStoreError`` as
TCPStore's is, a machine that died with its keys a ``PeerUnreachable``, which names it.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from torch._C._distributed_c10d import Store
from torch.distributed import DistNetworkError, DistStoreError, QueueEmptyError

from frogzmq import errors
from frogzmq.backend.errors import DeadlineExceeded, PeerUnreachable, surface
from frogzmq.backend.timeouts import Duration, to_seconds
from frogzmq.client.client import Client
from frogzmq.wire.limits import KEY_CHARS, VALUE_BYTES
from frogzmq.wire.local import JobFormed
from frogzmq.wire.messages import StoreCall, StoreOp, StoreOutcome


class StoreTimeout(DeadlineExceeded, DistStoreError):
    """A key did not appear in time."""


class StoreLost(PeerUnreachable, DistNetworkError):
    """The machine that has a key is gone, or this machine's own peer."""


_kept: list[FrogStore] = []  # torch keeps the C++ part of a store only; the Python one must not be collected


class FrogStore(Store):
    """The store of ``round_id``, which has ``machines`` machines, through ``client``."""

    def __init__(
        self, client: Client, round_id: str, machines: int, timeout: timedelta = timedelta(seconds=300)
    ) -> None:
        super().__init__()
        self.client = client
        self.round = round_id
        self.machines = machines
        self.set_timeout(timeout)
        _kept.append(self)

    @classmethod
    def of(cls, client: Client, formed: JobFormed, timeout: timedelta) -> FrogStore:
        return cls(client, formed.round, len({seat.peer for seat in formed.seats}), timeout)

    # ------------------------------------------------------------------------- keys
    def set(self, key: str, value: str | bytes) -> None:
        self._one(StoreOp.SET, key, value=_encoded(value))

    def get(self, key: str) -> bytes:
        return self._one(StoreOp.GET, key).value

    def add(self, key: str, amount: int) -> int:
        return self._one(StoreOp.ADD, key, amount=amount).number

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        value = _encoded(desired)
        expected = _encoded(expected)
        return self._one(StoreOp.COMPARE_SET, key, value=value, expected=expected).value

    def append(self, key: str, value: str | bytes) -> None:
        self._one(StoreOp.APPEND, key, value=_encoded(value))

    def check(self, keys: Sequence[str]) -> bool:
        return all(outcome.number for outcome in self._all(StoreOp.CHECK, keys))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._all(StoreOp.WAIT, keys, timeout)

    def delete_key(self, key: str) -> bool:
        return bool(self._one(StoreOp.DELETE, key).number)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return [outcome.value for outcome in self._all(StoreOp.GET, keys)]

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        pairs = zip(keys, values, strict=True)
        self._run([self._call(StoreOp.SET, key, value=_encoded(value)) for key, value in pairs])

    def num_keys(self) -> int:
        calls = [self._call(StoreOp.COUNT, "", amount=machine) for machine in range(self.machines)]
        return sum(outcome.number for outcome in self._run(calls))

    def list_keys(self) -> list[str]:
        found: list[str] = []
        for machine in range(self.machines):
            last = ""
            while page := self._one(StoreOp.KEYS, last, amount=machine).keys:
                found += page
                last = page[-1]
        return found

    # ----------------------------------------------------------------------- queues
    def queue_push(self, key: str, value: str | bytes) -> None:
        self._one(StoreOp.PUSH, key, value=_encoded(value))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        while True:
            outcome = self._one(StoreOp.POP, key)
            if outcome.number:
                return outcome.value
            if not block:
                raise QueueEmptyError(f"queue {key!r} is empty")
            self._one(StoreOp.READY, key)  # then somebody else may be faster

    def queue_len(self, key: str) -> int:
        return self._one(StoreOp.LENGTH, key).number

    # ------------------------------------------------------- what C++ asks for, too
    deleteKey = delete_key
    getNumKeys = num_keys

    def has_extended_api(self) -> bool:
        return True

    def clone(self) -> FrogStore:
        return FrogStore(self.client, self.round, self.machines, self._patience())

    # ------------------------------------------------------------------------ calls
    def _patience(self) -> timedelta:
        timeout = getattr(self, "timeout")  # noqa: B009  # a property that torch's stubs lack
        assert isinstance(timeout, timedelta)
        return timeout

    def _call(
        self,
        op: StoreOp,
        key: str,
        value: bytes = b"",
        expected: bytes = b"",
        amount: int = 0,
        timeout: Duration | None = None,
    ) -> StoreCall:
        if len(key) > KEY_CHARS or max(len(value), len(expected)) > VALUE_BYTES:
            raise surface(
                errors.ConfigError(
                    f"{op} {key[:80]!r}: a key may have {KEY_CHARS} characters and a value {VALUE_BYTES} "
                    f"bytes, these have {len(key)} and {max(len(value), len(expected))}; send tensors or "
                    "objects by a collective"
                )
            )
        if not -(1 << 63) <= amount < 1 << 63:
            raise OverflowError(f"{op} {key!r}: {amount} does not fit into 64 bits")
        wait_s = max(0.0, to_seconds(self._patience() if timeout is None else timeout))
        return StoreCall(
            op=op, key=key, value=value, expected=expected, amount=amount, wait_s=min(wait_s, 1e9)
        )

    def _run(self, calls: list[StoreCall]) -> list[StoreOutcome]:
        try:
            return self.client.jobs.store_all(self.round, calls)
        except errors.DeadlineExceeded as error:
            raise StoreTimeout(str(error)) from None
        except errors.PeerUnreachable as error:
            raise StoreLost(str(error)) from None
        except errors.FrogError as error:
            raise surface(error) from None

    def _one(
        self, op: StoreOp, key: str, value: bytes = b"", expected: bytes = b"", amount: int = 0
    ) -> StoreOutcome:
        return self._run([self._call(op, key, value, expected, amount)])[0]

    def _all(self, op: StoreOp, keys: Sequence[str], timeout: Duration | None = None) -> list[StoreOutcome]:
        return self._run([self._call(op, key, timeout=timeout) for key in keys])


def _encoded(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
