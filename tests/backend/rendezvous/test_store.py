"""``FrogStore`` behaves like PyTorch's own stores, as specified by PyTorch's ``test_store.py``."""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.peers.processes import Fleet
from support.running.ports import free_port

from frogzmq.backend.errors import ConfigError
from frogzmq.backend.rendezvous.store import FrogStore
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.limits import VALUE_BYTES
from frogzmq.fabric.wire.messages.jobs import JobFormed, JobJoin

pytestmark = [pytest.mark.integration, pytest.mark.torch]


class Pair:
    """Two machines, each with a client in this process."""

    def __init__(self, fleet: Fleet) -> None:
        port = free_port()
        for number in range(2):
            address = f'peers = ["tcp://127.0.0.1:{port}"]' if number else f"port = {port}"
            fleet.start(name="ab"[number], config=f'encryption = "off"\n{address}')
        self.clients = [Client(peer.runtime_dir) for peer in fleet.peers]

    def new_stores(self) -> tuple[FrogStore, FrogStore]:
        """Start a new round, and return each machine's view of its empty store."""
        rounds: dict[int, JobFormed] = {}

        def join(number: int) -> None:
            request = JobJoin(
                job="pair",
                num_ranks=1,
                node_rank=number,
                min_size=2,
                max_size=2,
                last_call_s=0.0,
                timeout_s=60.0,
            )
            rounds[number] = self.clients[number].jobs.join(request)

        threads = [threading.Thread(target=join, args=(number,)) for number in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        first, second = (FrogStore(self.clients[n], rounds[n].round, 2) for n in range(2))
        return first, second


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Two machines."""
    with Fleet(tmp_path_factory.mktemp("pair")) as fleet:
        pair = Pair(fleet)
        yield pair
        for client in pair.clients:
            client.close()


@pytest.fixture(params=["plain", "prefix"])
def stores(request: pytest.FixtureRequest, pair: Pair) -> tuple[Any, Any]:
    """Two views of one store, either plain or wrapped in torch's ``PrefixStore``."""
    first, second = pair.new_stores()
    if request.param == "prefix":
        return dist.PrefixStore("p", first), dist.PrefixStore("p", second)
    return first, second


def test_keys_can_be_set_counted_and_deleted(stores: tuple[Any, Any]) -> None:
    one, two = stores
    assert [one.add("sum", n) for n in (1, 2, 3)] == [1, 3, 6]
    for number in range(3):
        one.set(f"key{number}", f"value{number}")
    assert two.get("sum") == b"6"
    assert [two.get(f"key{number}") for number in range(3)] == [b"value0", b"value1", b"value2"]
    assert one.num_keys() == two.num_keys() == 4
    assert two.delete_key("key0")
    assert not one.delete_key("key0")
    assert one.num_keys() == 3
    assert not one.check(["key0", "key1"])
    assert one.check(["key1", "key2"])


def test_compare_set(stores: tuple[Any, Any]) -> None:
    one, two = stores
    assert one.compare_set("a", "wrong", "new") == b"wrong"
    assert not two.check(["a"])
    one.set("a", "old")
    assert two.compare_set("a", "wrong", "new") == b"old"
    assert two.compare_set("a", "old", "new") == b"new"
    assert one.get("a") == b"new"
    assert one.compare_set("b", "", "first") == b"first"
    assert two.compare_set("b", "", "second") == b"first"


def test_extended_api(stores: tuple[Any, Any]) -> None:
    one, two = stores
    assert one.has_extended_api()
    one.multi_set(["a", "b"], ["po", "tato"])
    one.append("a", "ta")
    two.append("a", "to")
    two.append("c", "x")
    assert two.multi_get(["a", "b", "c"]) == [b"potato", b"tato", b"x"]


def test_wait_returns_when_the_keys_are_set_or_times_out(stores: tuple[Any, Any]) -> None:
    one, two = stores
    with pytest.raises(dist.DistStoreError, match="timeout"):
        one.wait(["missing"], timedelta(seconds=0.05))
    one.set_timeout(timedelta(seconds=0.05))
    for call in (lambda: one.get("missing"), lambda: one.wait(["missing"])):
        with pytest.raises(dist.DistStoreError, match="timeout"):
            call()
    one.set_timeout(timedelta(seconds=30))
    for keys in (["k1"], ["k1", "k2", "k3"]):
        setter = threading.Timer(0.05, lambda keys=keys: [two.set(key, "x") for key in keys])
        setter.start()
        one.wait(keys)  # Must release the GIL, because another thread of this process sets the keys.
        setter.join()
    assert one.get("k3") == b"x"


@pytest.mark.skipif(not hasattr(dist.Store, "barrier"), reason="this torch has no Store.barrier")
def test_barrier_waits_for_all_participants(stores: tuple[Any, Any]) -> None:
    one, two = stores
    passed: list[float] = []
    thread = threading.Thread(target=lambda: (one.barrier("b", 2), passed.append(time.monotonic())))
    thread.start()
    time.sleep(0.1)
    assert not passed
    two.barrier("b", 2)
    thread.join()


def test_queues(pair: Pair) -> None:
    one, two = pair.new_stores()
    assert one.queue_len("q") == 0
    one.queue_push("q", "1")
    two.queue_push("q", "2")
    assert two.queue_len("q") == 2
    assert [two.queue_pop("q"), one.queue_pop("q")] == [b"1", b"2"]
    with pytest.raises(dist.QueueEmptyError, match="empty"):
        one.queue_pop("q", block=False)
    one.set_timeout(timedelta(seconds=0.05))
    with pytest.raises(dist.DistStoreError, match="timeout"):
        one.queue_pop("q")
    popped: list[bytes] = []
    threads = [threading.Thread(target=lambda: popped.append(two.queue_pop("q"))) for _ in range(4)]
    for thread in threads:
        thread.start()
    for number in range(4):
        one.queue_push("q", str(number))
    for thread in threads:
        thread.join()
    assert sorted(popped) == [b"0", b"1", b"2", b"3"]


def test_passes_torchs_python_store_check(pair: Pair) -> None:
    # Calls every method from C++, through the pybind trampolines.
    dist._test_python_store(pair.new_stores()[0])


def test_store_stays_usable_after_its_python_reference_is_dropped(pair: Pair) -> None:
    prefix = dist.PrefixStore("p", pair.new_stores()[0])
    gc.collect()
    prefix.set("a", "b")
    assert prefix.get("a") == b"b"


def test_clone_has_its_own_timeout(pair: Pair) -> None:
    one, _ = pair.new_stores()
    clone = one.clone()
    clone.set_timeout(timedelta(seconds=1))
    one.set("a", "b")
    assert clone.get("a") == b"b"
    assert one.timeout == timedelta(seconds=300)


def test_oversized_value_and_non_integer_add_are_rejected(pair: Pair) -> None:
    one, _ = pair.new_stores()
    one.set("whole", b"x" * VALUE_BYTES)
    assert len(one.get("whole")) == VALUE_BYTES
    with pytest.raises(ConfigError, match=f"{VALUE_BYTES} bytes per value"):
        one.set("more", b"x" * (VALUE_BYTES + 1))
    one.set("word", "abc")
    with pytest.raises(ConfigError, match="is not an integer"):
        one.add("word", 1)
    assert sorted(one.list_keys()) == ["whole", "word"]


KEYS = st.sampled_from(["a", "b", "ü/\0"])
VALUES = st.sampled_from(["", "1", "x"])
CALLS = st.lists(
    st.one_of(
        st.tuples(st.just("set"), KEYS, VALUES),
        st.tuples(st.just("add"), st.just("n"), st.integers(-(1 << 40), 1 << 40)),
        st.tuples(st.just("compare_set"), KEYS, VALUES, VALUES),
        st.tuples(st.just("append"), KEYS, VALUES),
        st.tuples(st.just("delete_key"), KEYS),
        st.tuples(st.just("check"), st.lists(KEYS, min_size=1, max_size=3)),
        st.tuples(st.just("num_keys")),
    ),
    max_size=25,
)


@pytest.mark.end_to_end
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(CALLS)
def test_random_calls_match_hash_store(pair: Pair, calls: list[tuple[Any, ...]]) -> None:
    one, two = pair.new_stores()
    reference = dist.HashStore()
    for number, (name, *arguments) in enumerate(calls):
        store = (one, two)[number % 2]
        assert getattr(store, name)(*arguments) == getattr(reference, name)(*arguments), (name, arguments)
    for key in ("a", "b", "ü/\0", "n"):
        if reference.check([key]):
            assert one.get(key) == reference.get(key)
