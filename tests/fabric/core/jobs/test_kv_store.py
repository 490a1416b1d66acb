"""The limits of a job's key-value store, and calls that the key's owner never answers."""

from __future__ import annotations

import math

import pytest

from frogzmq.fabric.core.effects import SendToProcess
from frogzmq.fabric.core.jobs.kv_store import REPLY_GRACE_S, KeyValueStore
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.key_value import KeyValueCall

ME, OTHER = "a" * 16, "b" * 16


def store_owned_by(owner):
    return KeyValueStore("0" * 32, ME, [owner], lambda peer: "gpu1")


def outcomes(effects):
    return [effect.message.outcome for effect in effects if isinstance(effect, SendToProcess)]


def call(store, op, key, *, process=1, **fields):
    """Return the outcome of a call, or None if it blocks."""
    effects = []
    store.request(process, 1, KeyValueCall(op=op, key=key, **fields), 0.0, effects)
    return next(iter(outcomes(effects)), None)


@pytest.mark.parametrize("limit", ["KEY_VALUE_KEYS", "KEY_VALUE_BYTES"])
@pytest.mark.parametrize(
    ("write", "remove"),
    [("set", "delete"), ("add", "delete"), ("append", "delete"), ("compare_set", "delete"), ("push", "pop")],
)
def test_full_store_refuses_writes_until_something_is_removed(monkeypatch, limit, write, remove):
    monkeypatch.setattr(limits, limit, 2)
    store = store_owned_by(ME)
    assert [call(store, write, key, value=b"1").code for key in "abc"] == ["", "", "StoreFull"]
    assert [call(store, "check", key).number for key in "abc"] == [1, 1, 0]
    call(store, remove, "a")
    assert [call(store, write, key, value=b"1").code for key in "cd"] == ["", "StoreFull"]


def test_refused_append_keeps_the_value(monkeypatch):
    store = store_owned_by(ME)
    call(store, "set", "a", value=b"12")
    monkeypatch.setattr(limits, "VALUE_BYTES", 3)
    assert call(store, "append", "a", value=b"34").code == "StoreFull"
    assert call(store, "get", "a").value == b"12"


@pytest.mark.parametrize("limit", ["KEY_VALUE_KEYS", "MAX_PENDING_CALLS"])
def test_too_many_waiting_reads_are_refused_until_one_is_answered(monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 1)
    store = store_owned_by(ME)
    assert call(store, "get", "a", wait_s=60.0) is None
    assert call(store, "get", "b", wait_s=60.0).code == "StoreFull"
    call(store, "set", "a", process=2)
    assert call(store, "get", "b", wait_s=60.0) is None


@pytest.mark.parametrize("op", ["get", "set"])
def test_timeout_names_the_silent_owner_and_warns_only_about_writes(op):
    store = store_owned_by(OTHER)
    assert call(store, op, "a", wait_s=10.0) is None
    effects = []
    store.tick(10.0, effects)
    assert not outcomes(effects)
    store.tick(10.0 + REPLY_GRACE_S, effects)
    [outcome] = outcomes(effects)
    assert outcome.code == "DeadlineExceeded"
    assert "machine gpu1" in outcome.text
    assert ("may have been applied" in outcome.text) == (op == "set")
    assert store.deadline == math.inf
