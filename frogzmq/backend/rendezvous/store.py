"""``FrogStore``: a serverless ``torch.distributed.Store`` whose keys are spread over the machines of a job.

Each instance is a client of the store of one rendezvous round. See ``core.jobs.kv_store`` for the store's
guarantees. Every call returns within the store's timeout. As with ``TCPStore``, a timeout raises a
``DistStoreError``. If the machine that owns a key has failed, the call raises a ``PeerUnreachable`` that
names the machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from torch._C._distributed_c10d import Store
from torch.distributed import DistNetworkError, DistStoreError, QueueEmptyError

from frogzmq import errors
from frogzmq.backend import Duration, to_seconds
from frogzmq.backend.errors import ConfigError, DeadlineExceeded, PeerUnreachable, to_torch_error
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.limits import KEY_CHARS, VALUE_BYTES
from frogzmq.fabric.wire.messages.jobs import JobFormed
from frogzmq.fabric.wire.messages.key_value import KeyValueCall, KeyValueOp, KeyValueOutcome


class StoreTimeout(DeadlineExceeded, DistStoreError):
    """A key did not appear in time."""


class StoreLost(PeerUnreachable, DistNetworkError):
    """The machine that owns a key has failed, or the connection to the local peer was lost."""


# torch holds only the C++ half of a store, so this list keeps the Python objects alive.
_live_stores: list[FrogStore] = []


class FrogStore(Store):
    """The store of the round ``round_id``, accessed through ``client``.

    ``machines`` is the number of machines in the round.
    """

    timeout: timedelta  # a property that torch's stubs lack

    def __init__(
        self, client: Client, round_id: str, machines: int, timeout: timedelta = timedelta(seconds=300)
    ) -> None:
        super().__init__()
        self.client = client
        self.round = round_id
        self.machines = machines
        self.set_timeout(timeout)
        _live_stores.append(self)

    @classmethod
    def from_round(cls, client: Client, formed: JobFormed, timeout: timedelta) -> FrogStore:
        peers = {participant.peer for participant in formed.participants}
        return cls(client, formed.round, len(peers), timeout)

    # ------------------------------------------------------------------------- keys
    def set(self, key: str, value: str | bytes) -> None:
        self._run_one(KeyValueOp.SET, key, value=_encoded(value))

    def get(self, key: str) -> bytes:
        return self._run_one(KeyValueOp.GET, key).value

    def add(self, key: str, amount: int) -> int:
        return self._run_one(KeyValueOp.ADD, key, amount=amount).number

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        value = _encoded(desired)
        expected = _encoded(expected)
        return self._run_one(KeyValueOp.COMPARE_SET, key, value=value, expected=expected).value

    def append(self, key: str, value: str | bytes) -> None:
        self._run_one(KeyValueOp.APPEND, key, value=_encoded(value))

    def check(self, keys: Sequence[str]) -> bool:
        return all(outcome.number for outcome in self._run_for_keys(KeyValueOp.CHECK, keys))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._run_for_keys(KeyValueOp.WAIT, keys, timeout)

    def delete_key(self, key: str) -> bool:
        return bool(self._run_one(KeyValueOp.DELETE, key).number)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        return [outcome.value for outcome in self._run_for_keys(KeyValueOp.GET, keys)]

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        pairs = zip(keys, values, strict=True)
        self._run([self._build_call(KeyValueOp.SET, key, value=_encoded(value)) for key, value in pairs])

    def num_keys(self) -> int:
        # For COUNT and KEYS, `amount` is the index of the machine to query.
        calls = [self._build_call(KeyValueOp.COUNT, "", amount=machine) for machine in range(self.machines)]
        return sum(outcome.number for outcome in self._run(calls))

    def list_keys(self) -> list[str]:
        keys: list[str] = []
        for machine in range(self.machines):
            last_key = ""
            while page := self._run_one(KeyValueOp.KEYS, last_key, amount=machine).keys:
                keys += page
                last_key = page[-1]
        return keys

    # ----------------------------------------------------------------------- queues
    def queue_push(self, key: str, value: str | bytes) -> None:
        self._run_one(KeyValueOp.PUSH, key, value=_encoded(value))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        while True:
            outcome = self._run_one(KeyValueOp.POP, key)
            if outcome.number:  # 1 if an item was popped, 0 if the queue was empty.
                return outcome.value
            if not block:
                raise QueueEmptyError(f"The queue {key!r} is empty.")
            # Wait for an item. Another process may pop it first, so retry.
            self._run_one(KeyValueOp.READY, key)

    def queue_len(self, key: str) -> int:
        return self._run_one(KeyValueOp.LENGTH, key).number

    # ------------------------------------------------------- other methods that C++ calls
    deleteKey = delete_key
    getNumKeys = num_keys

    def has_extended_api(self) -> bool:
        return True

    def clone(self) -> FrogStore:
        return FrogStore(self.client, self.round, self.machines, self.timeout)

    # ------------------------------------------------------------------------ calls
    def _build_call(
        self,
        op: KeyValueOp,
        key: str,
        value: bytes = b"",
        expected: bytes = b"",
        amount: int = 0,
        timeout: Duration | None = None,
    ) -> KeyValueCall:
        """Validate the arguments and build a request, without sending it."""
        if len(key) > KEY_CHARS or max(len(value), len(expected)) > VALUE_BYTES:
            raise ConfigError(
                f"The store cannot perform {op} on key {key[:80]!r}. The limits are {KEY_CHARS} "
                f"characters per key and {VALUE_BYTES} bytes per value, but got {len(key)} and "
                f"{max(len(value), len(expected))}. Use a collective to send tensors or large objects."
            )
        if not -(1 << 63) <= amount < 1 << 63:
            raise OverflowError(
                f"The store cannot perform {op} on key {key!r}, because {amount} does not fit in 64 bits."
            )
        wait_s = max(0.0, to_seconds(self.timeout if timeout is None else timeout))
        return KeyValueCall(
            op=op, key=key, value=value, expected=expected, amount=amount, wait_s=min(wait_s, 1e9)
        )

    def _run(self, calls: list[KeyValueCall]) -> list[KeyValueOutcome]:
        try:
            return self.client.jobs.store_all(self.round, calls)
        except errors.DeadlineExceeded as error:
            raise StoreTimeout(str(error)) from None
        except errors.PeerUnreachable as error:
            raise StoreLost(str(error)) from None
        except errors.FrogError as error:
            raise to_torch_error(error) from None

    def _run_one(
        self, op: KeyValueOp, key: str, value: bytes = b"", expected: bytes = b"", amount: int = 0
    ) -> KeyValueOutcome:
        return self._run([self._build_call(op, key, value, expected, amount)])[0]

    def _run_for_keys(
        self, op: KeyValueOp, keys: Sequence[str], timeout: Duration | None = None
    ) -> list[KeyValueOutcome]:
        return self._run([self._build_call(op, key, timeout=timeout) for key in keys])


def _encoded(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
