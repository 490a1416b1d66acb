"""Passed-on instructions, the validation of jobs, the log, the cache and the owner's settings."""

import threading
import time
from datetime import datetime
from unittest.mock import Mock

import pytest
from support.cli.commands import frogzmq

from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import format_key, load_or_create, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec, JobState, KnownJob, PollReply, Share, StopInstruction
from frogzmq.fleet.remote.sealing import seal_instruction
from frogzmq.fleet.remote.worker import checkouts, discovery, service
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.log import MAX_SEGMENTS, JobLog
from frogzmq.fleet.remote.worker.settings import Policy, SettingsFile, WorkerSettings
from frogzmq.fleet.remote.worker.validation import check_spec, resolve_inside

JOB = "1" * 32


def make_spec(**fields):
    defaults = {"id": JOB, "name": "x", "created_at": 0.0, "project": "0" * 64, "script": "a.py"}
    defaults |= {"elastic": True, "min_nodes": 1, "max_nodes": 3, "timeout_s": 1.0, "workers": []}
    return JobSpec(**(defaults | fields))


def share(name):
    return Share(name=name, digest="0" * 64)


def test_only_an_authentic_instruction_for_a_running_job_is_joined(tmp_path):
    me, laptop, other, outsider = (load_or_create(tmp_path / name) for name in "abcd")
    workers = [peer_id_of(me.public), peer_id_of(other.public)]

    def joins(author=laptop, claimed=None, via=other, state=JobState.RUNNING, to=me, job=JOB, **fields):
        sealed = seal_instruction(author, [to.public], make_spec(**({"workers": workers} | fields)))
        sealed = sealed.model_copy(update={"sender": (claimed or author).public})
        replies = {peer_id_of(via.public): {job: KnownJob(id=job, state=state, launch=sealed)}}
        return bool(discovery.joinable_jobs(me, laptop.public.__eq__, replies))

    assert joins()
    assert not joins(author=other)
    assert not joins(author=other, claimed=laptop)
    assert not joins(via=outsider)
    assert not joins(state=JobState.PAUSED)
    assert not joins(to=other)
    assert not joins(job="2" * 32)
    assert not joins(elastic=False)
    assert not joins(max_nodes=1)
    assert not joins(workers=workers[1:])
    sealed_launch = seal_instruction(laptop, [me.public], make_spec())
    assert discovery.verify(me, laptop.public.__eq__, JOB, sealed_launch, StopInstruction) is None


def test_machines_without_a_worker_are_asked_rarely_until_they_reconnect():
    schedule = discovery.PollSchedule()
    asked = {"worker": 0, "plain": 0}
    for now in range(600):
        for peer in schedule.due(asked, now):
            asked[peer] += 1
            schedule.record(peer, now, has_worker=peer == "worker")
    assert asked == {"worker": 300, "plain": 14}
    assert schedule.due([], 600) == []
    assert schedule.due(["plain"], 600) == ["plain"]


def test_a_reply_with_the_largest_instructions_fits(tmp_path):
    keys = load_or_create(tmp_path)
    sealed = seal_instruction(
        keys, [keys.public], make_spec(arguments=["x" * (limits.INSTRUCTION_BYTES - 1000)])
    )
    rows = service._fit([KnownJob(id=JOB, state=JobState.RUNNING, launch=sealed)] * 100)
    assert rows
    assert len(PollReply(jobs=rows).model_dump_json()) < limits.CALL_BYTES - 1000


@pytest.mark.parametrize("path", ["..", "a/../../b", "/etc", "a//b", ".", "C:x", "a\\b", "a/.. ", "a\0"])
def test_paths_must_stay_inside(path):
    for fields in ({"script": path}, {"output": path}, {"shares": [share(path)]}, {"models": [share(path)]}):
        with pytest.raises(ConfigError, match="must be a relative path"):
            check_spec(make_spec(**fields))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"shares": [share("data"), share("data-2"), share("Data/x")]}, "overlap"),
        ({"shares": [share("data")], "output": "data/out"}, "inside a shared path"),
        ({"module": True, "script": "-c"}, "not the name of a Python module"),
        ({"env": {"FROGZMQ_RUNTIME_DIR": "/tmp"}}, "cannot set FROGZMQ_RUNTIME_DIR"),
        ({"env": {"A=B": ""}}, "not a valid name"),
        ({"arguments": ["\0"]}, "NUL"),
        ({"min_nodes": 4}, "not a valid range"),
    ],
)
def test_invalid_jobs_are_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        check_spec(make_spec(**fields))


def test_a_link_cannot_lead_out_of_the_working_directory(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/out").symlink_to(tmp_path)
    with pytest.raises(ConfigError, match="leads out"):
        resolve_inside(tmp_path / "work", "out/keys")


def test_the_log_keeps_its_end_and_its_offsets_across_restarts(tmp_path):
    log = JobLog(tmp_path, lambda: None, segment_bytes=100)
    written = b"".join(b"%09d\n" % line for line in range(105))
    for start in range(0, len(written), 10):
        log.append(written[start : start + 10])
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 100 * MAX_SEGMENTS
    log = JobLog(tmp_path, lambda: None, segment_bytes=100)
    first = offset = log.read(0, 1)[0]
    kept = b""
    while data := log.read(offset, 33)[1]:
        kept += data
        offset += len(data)
    assert (first, kept, log.size) == (700, written[700:], len(written))


@pytest.mark.integration
def test_the_cache_evicts_the_least_recently_used_checkout_that_is_not_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr("frogzmq.fleet.remote.worker.cache.MAX_CACHED", 3)
    with Store(tmp_path / "store") as store:
        cache = checkouts.CheckoutCache(tmp_path / "cache", store)
        downloader = Downloader(store, tmp_path, {}, "", [], threading.Event(), Mock(), Mock())
        digests = {}
        for name in "abcd":
            (tmp_path / name).write_text(name)
            digests[name] = add_path(store, tmp_path / name).digest

        def use(name):
            with cache.reserve([digests[name]]):
                path = cache.get(digests[name], name, downloader)
            time.sleep(0.02)  # timestamps are coarse
            return path

        with cache.reserve([digests["a"]]):
            paths = {name: use(name) for name in "abcbd"}
        assert [name for name, path in paths.items() if path.exists()] == ["a", "b", "d"]


def test_a_permission_is_pinned_to_the_key(tmp_path):
    tmp_path.chmod(0o700)
    first, second = (load_or_create(tmp_path / name).public for name in "ab")
    with KnownHosts(tmp_path).edit() as hosts:
        hosts.allow(first, "laptop")
    assert "not a known machine" in frogzmq(tmp_path, "worker", "allow", "lapdog", code=2)
    assert "not a known machine" in frogzmq(tmp_path, "worker", "--allow", "lapdog", code=2)
    assert "Invalid hours" in frogzmq(tmp_path, "worker", "--hours", "7pm", code=2)
    frogzmq(tmp_path, "worker", "allow", "laptop")
    with KnownHosts(tmp_path).edit() as hosts:
        hosts.find(first).name = "old"
        hosts.allow(second, "laptop")
    policy = Policy(tmp_path, "")
    assert (policy.allows(first), policy.allows(second)) == (True, False)
    assert "is not running" in frogzmq(tmp_path, "worker", "status", code=1)
    frogzmq(tmp_path, "worker", "deny", "laptop")
    frogzmq(tmp_path, "worker", "allow", format_key(second))
    policy.refresh()
    assert (policy.allows(first), policy.allows(second)) == (False, True)
    with KnownHosts(tmp_path).edit() as hosts:
        hosts.find(second).set_forgotten(True)
    policy.refresh()
    assert not policy.allows(second)
    assert "denied or forgotten" in frogzmq(tmp_path, "worker", "allow", format_key(second), code=2)


def test_damaged_or_public_settings_are_reported(tmp_path):
    tmp_path.chmod(0o700)
    frogzmq(tmp_path, "worker", "pause")
    path = SettingsFile(tmp_path).path
    path.write_text('{"format": 2}')
    assert str(path) in frogzmq(tmp_path, "worker", "resume", code=2)
    path.chmod(0o666)
    assert "Other users can access" in frogzmq(tmp_path, "worker", "resume", code=2)


def test_the_hours_say_when_they_begin():
    settings = WorkerSettings(hours="19:00-07:00")
    assert settings.unavailable(datetime(2026, 1, 1, 6, 59)) == ""
    assert "paused until 19:00" in settings.unavailable(datetime(2026, 1, 1, 7, 0))


@pytest.fixture
def allowed_key(tmp_path):
    tmp_path.chmod(0o700)
    key = load_or_create(tmp_path / "laptop").public
    with KnownHosts(tmp_path).edit() as hosts:
        hosts.allow(key, "laptop")
    frogzmq(tmp_path, "worker", "allow", "laptop")
    return key


@pytest.mark.parametrize("setter", ["set_revoked", "set_forgotten"])
def test_a_revocation_counts_even_if_it_was_undone_while_no_worker_ran(tmp_path, allowed_key, setter):
    for value in (True, False):
        with KnownHosts(tmp_path).edit() as hosts:
            getattr(hosts.find(allowed_key), setter)(value)
    assert not Policy(tmp_path, "").allows(allowed_key)
    frogzmq(tmp_path, "worker", "allow", "laptop")
    assert Policy(tmp_path, "").allows(allowed_key)


def test_a_denial_takes_effect_even_if_the_settings_are_damaged(tmp_path, allowed_key):
    policy = Policy(tmp_path, "")
    SettingsFile(tmp_path).path.write_text("{")
    with KnownHosts(tmp_path).edit() as hosts:
        hosts.find(allowed_key).allowed = False
    with pytest.raises(ConfigError):
        policy.refresh()
    assert not policy.allows(allowed_key)


def test_a_local_denial_counts_even_if_it_was_undone_while_no_worker_ran(tmp_path, allowed_key):
    assert Policy(tmp_path, "").allows(allowed_key)
    frogzmq(tmp_path, "deny", "laptop")
    frogzmq(tmp_path, "allow", "laptop")
    assert KnownHosts(tmp_path).read().find(allowed_key).trusted
    assert not Policy(tmp_path, "").allows(allowed_key)
