"""Shared data is an ordinary directory in each job, is not copied, and keeps no trace of earlier jobs."""

import errno
import itertools
import os
import shutil
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.running.waiting import DEADLINE_S, wait_until
from support.storage.faulty_disk import crashes
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import World

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire.launch import Share
from frogzmq.fleet.remote import concurrency
from frogzmq.fleet.remote.environments import Canceled
from frogzmq.fleet.remote.snapshots import add_snapshot
from frogzmq.fleet.remote.worker.checkouts import CheckoutCache
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.shared_data import SharedData

DATA = {"a.txt": b"first", "part/b.txt": b"second"}
TIME_NS = 1_600_000_000_123_456_789


class Host:
    """A worker's cache, and the data on the launching machine."""

    def __init__(self, world):
        self.world = world
        self.store = world.workers[0].store
        self.cache = CheckoutCache(world.directory / "cache", self.store)
        self.notes = []
        self.downloader = Downloader(self.store, world.directory, {}, "", [], Mock(), Mock(), Mock())
        self.downloader.cancel.is_set.return_value = False
        self.source = write_tree(world.directory.resolve() / "data", DATA)
        (self.source / "link").symlink_to("a.txt")
        (self.source / "empty").mkdir()
        (self.source / "a.txt").chmod(0o600)
        for path in DATA:
            os.utime(self.source / path, ns=(TIME_NS, TIME_NS))
        self._numbers = itertools.count()

    def share(self, path="", name="data"):
        found = scan(Scope(str(self.source / path), keeps_links=True), (), print)
        snapshot = add_snapshot(self.world.store, found, name)
        return Share(name=name, digest=snapshot.content, attributes=snapshot.attributes)

    def job(self, *shares):
        return JobWithData(self, self.world.directory / f"job-{next(self._numbers)}", shares)


class JobWithData:
    def __init__(self, host, directory, shares):
        self.data = directory / "work/data"
        self.data.parent.mkdir(parents=True)
        self._host = host
        self._arguments = [(directory, *each, host.cache, host.store) for each in enumerate(shares)]
        self._digests = [share.digest for share in shares]
        self.restart()

    def restart(self):
        self._shared_data = [SharedData(*arguments) for arguments in self._arguments]
        return self

    def take(self, has_run=False):
        with self._host.cache.reserve(self._digests):
            for data in self._shared_data:
                data.take(self._host.downloader, self._host.notes.append, has_run=has_run)
        return self

    def return_to_cache(self):
        for data in self._shared_data:
            data.return_to_cache()
        return self


@pytest.fixture
def host(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield Host(world)


def describe(root):
    """Return everything that a script can see."""
    rows = {}
    for path in [root, *root.rglob("*")]:
        info = path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        rows[path.relative_to(root)] = (
            content,
            None if path.is_symlink() else (info.st_mode, info.st_mtime_ns),
        )
    return rows


def let_the_file_clock_tick(directory):
    """A real job starts long after it has got its data."""
    probe, after_ns = directory / "probe", time.time_ns()
    probe.touch()
    while probe.stat().st_ctime_ns <= after_ns:
        probe.touch()


def is_readable(store, share):
    return all(store.read_chunk(ref.digest) for ref in store.require_manifest(share.digest).data)


@pytest.mark.parametrize(("path", "file"), [("", "a.txt"), ("a.txt", "")], ids=["directory", "file"])
def test_the_next_job_gets_the_same_files_without_a_copy(host, path, file):
    share = host.share(path)
    job = host.job(share).take()
    with (job.data / file).open("rb") as first:  # so that its inode is not reused
        for _ in range(3):
            assert describe(job.data) == describe(host.source / path)
            assert job.data.resolve() == job.data.parent.resolve() / "data"
            assert os.path.samestat(os.fstat(first.fileno()), (job.data / file).stat())
            assert is_readable(host.store, share)
            job.return_to_cache()
            assert not os.path.lexists(job.data)
            assert is_readable(host.store, share)
            job = host.job(share).take()


def overwrite_unnoticed(path):
    path.write_bytes(b"FIRST")
    os.utime(path, ns=(TIME_NS, TIME_NS))


def replace_by_link(path, target):
    path.unlink() if not path.is_dir() else shutil.rmtree(path)
    path.symlink_to(target)


EDITS = {  # and the files that remain with the job
    "add": (lambda data: write_tree(data, {"part/c": b"c", "new/d": b"d"}), {"part/c": b"c", "new/d": b"d"}),
    "change": (lambda data: write_tree(data, {"part/b.txt": b"SECOND"}), {"part/b.txt": b"SECOND"}),
    "change unnoticed": (lambda data: overwrite_unnoticed(data / "a.txt"), {}),
    "delete": (lambda data: (data / "part/b.txt").unlink(), {}),
    "delete directory": (lambda data: (data / "empty").rmdir(), {}),
    "delete link": (lambda data: (data / "link").unlink(), {}),
    "delete all": (shutil.rmtree, {}),
    "add link": (lambda data: (data / "new").symlink_to("../own/x"), {"new": b"x"}),
    "change link": (lambda data: replace_by_link(data / "link", "../own/x"), {"link": b"x"}),
    "link directory": (lambda data: replace_by_link(data / "part", "../own"), {}),
    "link all": (lambda data: replace_by_link(data, "own"), {"x": b"x"}),
    "chmod": (lambda data: (data / "a.txt").chmod(0o777), {}),
    "chmod directory": (lambda data: (data / "part").chmod(0o700), {}),
}


@pytest.mark.parametrize("edit", EDITS)
def test_what_a_job_does_to_a_directory_stays_with_it(host, tmp_path, edit):
    action, remaining = EDITS[edit]
    share = host.share()
    job = host.job(share).take()
    own = write_tree(job.data.with_name("own"), {"x": b"x"})
    let_the_file_clock_tick(tmp_path)
    action(job.data)
    job.return_to_cache()
    assert describe(host.job(share).take().data) == describe(host.source)
    assert (read_tree(job.data), read_tree(own)) == (remaining, {"x": b"x"})


@pytest.mark.parametrize(
    "edit", [overwrite_unnoticed, Path.unlink, Path.touch, lambda path: path.chmod(0o777)]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_what_a_job_does_to_a_single_file_is_not_seen_by_the_next(host, tmp_path, edit, restarts):
    share = host.share("a.txt")
    job = host.job(share).take()
    let_the_file_clock_tick(tmp_path)
    edit(job.data)
    (job.restart().take(has_run=True) if restarts else job).return_to_cache()
    assert describe(host.job(share).take().data) == describe(host.source / "a.txt")


@pytest.mark.parametrize(("path", "file"), [("", "a.txt"), ("a.txt", "")], ids=["directory", "file"])
def test_a_result_that_is_a_hard_link_to_shared_data_is_safe_from_the_next_job(host, tmp_path, path, file):
    share = host.share(path)
    job = host.job(share).take()
    let_the_file_clock_tick(tmp_path)
    os.link(job.data / file, result := job.data.with_name("result"))
    job.return_to_cache()
    (host.job(share).take().data / file).write_bytes(b"overwritten")
    assert result.read_bytes() == b"first"


def test_two_shares_with_the_same_digest_are_independent(host):
    shares = host.share(), host.share(name="nested/twin")
    for _ in range(2):
        job = host.job(*shares).take()
        assert describe(job.data) == describe(job.data.with_name("nested") / "twin") == describe(host.source)
        (job.data / "a.txt").write_bytes(b"changed")
        assert describe(job.data.with_name("nested") / "twin") == describe(host.source)
        job.return_to_cache()
    assert len(list(host.cache.directory.iterdir())) == 2


def test_changed_attributes_are_applied_without_a_copy(host):
    job = host.job(host.share()).take()
    with (job.data / "a.txt").open("rb") as first:
        job.return_to_cache()
        (host.source / "a.txt").chmod(0o640)
        os.utime(host.source / "a.txt", (1000.5, 1000.5))
        (host.source / "link").rename(host.source / "renamed")
        job = host.job(host.share()).take()
        assert describe(job.data) == describe(host.source)
        assert os.path.samestat(os.fstat(first.fileno()), (job.data / "a.txt").stat())


@pytest.mark.integration
@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
@pytest.mark.parametrize("is_resumed", [True, False], ids=["resumed", "stopped"])
def test_a_crash_while_moving_data_is_harmless(host, path, is_resumed):
    share = host.share(path)
    for count in itertools.count():
        host.cache.clear()
        job = host.job(share)
        has_crashed = crashes(job.take, count, host.store.directory)
        job.restart()
        if is_resumed:
            assert describe(job.take().data) == describe(host.source / path)
            assert is_readable(host.store, share)
        assert not os.path.lexists(job.return_to_cache().data)
        job = host.job(share).take()
        assert describe(job.data) == describe(host.source / path)
        job.return_to_cache()
        if not has_crashed:
            break
    assert count > 10


def test_a_crash_while_giving_back_loses_nothing(host):
    share, written = host.share(), {"part/b.txt": b"changed", "part/c": b"c", "new/d": b"d"}
    for count in itertools.count():
        job = host.job(share).take()
        assert describe(job.data) == describe(host.source)
        write_tree(job.data, written)
        has_crashed = crashes(job.return_to_cache, count, host.store.directory)
        assert read_tree(job.restart().return_to_cache().data) == written
        if not has_crashed:
            break
    assert count > 5


def test_a_job_keeps_its_changes_across_a_restart(host):
    job = host.job(host.share()).take()
    write_tree(job.data, {"a.txt": b"changed"})
    assert read_tree(job.restart().take(has_run=True).data) == DATA | dict.fromkeys(
        ["a.txt", "link"], b"changed"
    )


@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
def test_a_cache_on_another_file_system_is_copied_from(host, monkeypatch, path):
    def replace(source, target, real=files.replace):
        if source.is_relative_to(host.cache.directory) != target.is_relative_to(host.cache.directory):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        real(source, target)

    monkeypatch.setattr(files, "replace", replace)
    share = host.share(path)
    host.job(share).take().return_to_cache()
    for count in itertools.count():
        job = host.job(share)
        has_crashed = crashes(job.take, count, host.store.directory)
        assert describe(job.restart().take().data) == describe(host.source / path)
        changed = job.data if path else job.data / "a.txt"
        changed.write_bytes(b"changed")
        job.restart().take(has_run=True).return_to_cache()
        assert changed.read_bytes() == b"changed"
        if not has_crashed:
            break
    assert "Copying data, because it cannot be moved" in host.notes[0]
    assert len(list(host.cache.directory.iterdir())) == 1


def test_a_read_only_checkout_of_the_previous_release_is_reused_with_the_right_modes(host):
    share = host.share()
    content = host.cache.get(share.digest, "data", host.downloader)
    assert not (content / "a.txt").stat().st_mode & stat.S_IWUSR
    assert describe(host.job(share).take().data) == describe(host.source)
    assert content.is_symlink()


@pytest.mark.parametrize("has_run", [False, True])
def test_a_job_of_the_previous_release_continues(host, has_run):
    share = host.share().model_copy(update={"attributes": ""})
    content = host.cache.get(share.digest, "data", host.downloader)
    job = host.job(share)
    job.data.symlink_to(content)
    assert read_tree(job.take(has_run).data) == DATA
    write_tree(job.data, {"new": b"new"})
    job.return_to_cache()
    assert read_tree(host.job(share).take().data) == DATA


def test_a_shipped_file_is_not_replaced_by_shared_data(host):
    job = host.job(host.share())
    write_tree(job.data, {"shipped": b""})
    with pytest.raises(ConfigError, match="also part of the shipped"):
        job.take()


class Interleaving:
    """Holds one thread before a call, and observes which other threads then wait for a lock."""

    def __init__(self, monkeypatch, pool):
        self._monkeypatch = monkeypatch
        self._pool = pool
        self._waiting = set()
        self.resume = threading.Event()

        def acquire(key_locks, key, real=concurrency.KeyLocks._acquire):
            if not (is_free := real(key_locks, key)):
                self._waiting.add(threading.get_ident())
            return is_free

        monkeypatch.setattr(concurrency.KeyLocks, "_acquire", acquire)

    def start_until(self, action, owner, method):
        real, reached = getattr(owner, method), threading.Event()

        def hold(*arguments, **options):
            if not reached.is_set():
                reached.set()
                assert self.resume.wait(DEADLINE_S)
            return real(*arguments, **options)

        self._monkeypatch.setattr(owner, method, hold)
        future = self._pool.submit(action)
        assert reached.wait(DEADLINE_S)
        return future

    def start_until_blocked(self, action):
        before = len(self._waiting)
        future = self._pool.submit(action)
        wait_until(lambda: future.done() or len(self._waiting) > before)
        assert not future.done()
        return future


@pytest.fixture
def threads(host, monkeypatch):
    with ThreadPoolExecutor(4) as pool:
        interleaving = Interleaving(monkeypatch, pool)
        yield interleaving
        interleaving.resume.set()


@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
def test_simultaneous_jobs_get_their_own_copies_from_one_download(host, threads, monkeypatch, path):
    share = host.share(path)
    jobs = [host.job(share) for _ in range(4)]
    futures = [threads.start_until(jobs[0].take, host.cache, "restore")]  # it has chosen its checkout
    monkeypatch.setattr(Downloader, "_fetch", Mock(side_effect=AssertionError))
    futures += [threads.start_until_blocked(job.take) for job in jobs[1:]]
    threads.resume.set()
    for future in futures:
        future.result()
    (jobs[0].data if path else jobs[0].data / "a.txt").write_bytes(b"changed")
    assert [describe(job.data) for job in jobs[1:]] == [describe(host.source / path)] * 3
    for job in jobs:
        job.return_to_cache()
    assert describe(host.job(share).take().data) == describe(host.source / path)


def test_data_is_not_returned_while_another_job_copies_it(host, threads, monkeypatch):
    share = host.share()
    first, second = host.job(share).take(), host.job(share)
    monkeypatch.setattr(Downloader, "_fetch", Mock(side_effect=AssertionError))
    copying = threads.start_until(second.take, Downloader, "write")
    returning = threads.start_until_blocked(first.return_to_cache)
    threads.resume.set()
    assert describe(copying.result().data) == describe(host.source)
    assert not returning.result().data.exists()


def test_a_job_that_starts_during_a_return_gets_the_returned_data(host, threads):
    share = host.share()
    returning = threads.start_until(host.job(share).take().return_to_cache, SharedData, "_move_back")
    taking = threads.start_until_blocked(host.job(share).take)
    threads.resume.set()
    returning.result()
    assert describe(taking.result().data) == describe(host.source)
    assert len(list(host.cache.directory.iterdir())) == 1


def test_a_download_does_not_delay_the_end_of_another_job(host, threads):
    share = host.share()
    first = host.job(share).take()
    write_tree(first.data, {"a.txt": b"changed"})
    downloading = threads.start_until(host.job(share).take, Downloader, "_fetch")
    assert read_tree(first.return_to_cache().data) == {"a.txt": b"changed"}
    threads.resume.set()
    assert describe(downloading.result().data) == describe(host.source)


def test_a_job_can_be_stopped_while_it_waits_for_another(host, threads):
    share = host.share()
    with host.cache.lock(share.digest):
        waiting = threads.start_until_blocked(host.job(share).take)
        host.downloader.cancel.is_set.return_value = True
        with pytest.raises(Canceled):
            waiting.result()


def test_a_marker_from_before_a_crash_does_not_claim_another_jobs_data(host):
    share = host.share()
    first = host.job(share).take()
    marker = first.data.parent.with_name("loan-0")
    entry = marker.read_bytes()
    first.return_to_cache()
    marker.write_bytes(entry)
    host.job(share).take()
    first.restart().return_to_cache()
    assert is_readable(host.store, share)


def test_simultaneous_jobs_share_one_checkout_of_a_model(host, threads):
    digest = host.share().digest

    def get():
        return host.cache.get(digest, "model", host.downloader)

    first = threads.start_until(get, Downloader, "write")
    second = threads.start_until_blocked(get)
    threads.resume.set()
    assert first.result() == second.result()


def test_an_outdated_model_is_kept_while_another_job_reads_it(host):
    digest = host.share().digest
    with host.cache.reserve([digest]):
        old = host.cache.get(digest, "model", host.downloader)
        os.utime(old / "a.txt", (1, 1))
        with host.cache.reserve([digest]):
            assert host.cache.get(digest, "model", host.downloader) != old
        assert read_tree(old) == DATA
