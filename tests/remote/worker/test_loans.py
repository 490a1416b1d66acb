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
from support.faulty_disk import crashes
from support.stores import read_tree, write_tree
from support.virtual_workers import World
from support.waiting import DEADLINE_S, wait_until

from frogzmq.errors import ConfigError
from frogzmq.platform import files
from frogzmq.remote import locks
from frogzmq.remote.environments import Canceled
from frogzmq.remote.snapshots import add_snapshot
from frogzmq.remote.worker.checkouts import CheckoutCache
from frogzmq.remote.worker.downloads import Downloader
from frogzmq.remote.worker.loans import Loan
from frogzmq.store.scanning import Scope, scan
from frogzmq.wire.launch import Share

DATA = {"a.txt": b"first", "part/b.txt": b"second"}
TIME_NS = 1_600_000_000_123_456_789


class Lender:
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
        return Borrower(self, self.world.directory / f"job-{next(self._numbers)}", shares)


class Borrower:
    def __init__(self, lender, directory, shares):
        self.data = directory / "work/data"
        self.data.parent.mkdir(parents=True)
        self._lender = lender
        self._arguments = [(directory, *each, lender.cache, lender.store) for each in enumerate(shares)]
        self._digests = [share.digest for share in shares]
        self.restart()

    def restart(self):
        self._loans = [Loan(*arguments) for arguments in self._arguments]
        return self

    def take(self, has_run=False):
        with self._lender.cache.reserve(self._digests):
            for loan in self._loans:
                loan.take(self._lender.downloader, self._lender.notes.append, has_run=has_run)
        return self

    def return_to_cache(self):
        for loan in self._loans:
            loan.return_to_cache()
        return self


@pytest.fixture
def lender(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield Lender(world)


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
def test_the_next_job_gets_the_same_files_without_a_copy(lender, path, file):
    share = lender.share(path)
    job = lender.job(share).take()
    with (job.data / file).open("rb") as first:  # so that its inode is not reused
        for _ in range(3):
            assert describe(job.data) == describe(lender.source / path)
            assert job.data.resolve() == job.data.parent.resolve() / "data"
            assert os.path.samestat(os.fstat(first.fileno()), (job.data / file).stat())
            assert is_readable(lender.store, share)
            job.return_to_cache()
            assert not os.path.lexists(job.data)
            assert is_readable(lender.store, share)
            job = lender.job(share).take()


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
def test_what_a_job_does_to_a_directory_stays_with_it(lender, tmp_path, edit):
    action, remaining = EDITS[edit]
    share = lender.share()
    job = lender.job(share).take()
    own = write_tree(job.data.with_name("own"), {"x": b"x"})
    let_the_file_clock_tick(tmp_path)
    action(job.data)
    job.return_to_cache()
    assert describe(lender.job(share).take().data) == describe(lender.source)
    assert (read_tree(job.data), read_tree(own)) == (remaining, {"x": b"x"})


@pytest.mark.parametrize(
    "edit", [overwrite_unnoticed, Path.unlink, Path.touch, lambda path: path.chmod(0o777)]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_what_a_job_does_to_a_single_file_is_not_seen_by_the_next(lender, tmp_path, edit, restarts):
    share = lender.share("a.txt")
    job = lender.job(share).take()
    let_the_file_clock_tick(tmp_path)
    edit(job.data)
    (job.restart().take(has_run=True) if restarts else job).return_to_cache()
    assert describe(lender.job(share).take().data) == describe(lender.source / "a.txt")


@pytest.mark.parametrize(("path", "file"), [("", "a.txt"), ("a.txt", "")], ids=["directory", "file"])
def test_a_result_that_is_a_hard_link_to_shared_data_is_safe_from_the_next_job(lender, tmp_path, path, file):
    share = lender.share(path)
    job = lender.job(share).take()
    let_the_file_clock_tick(tmp_path)
    os.link(job.data / file, result := job.data.with_name("result"))
    job.return_to_cache()
    (lender.job(share).take().data / file).write_bytes(b"overwritten")
    assert result.read_bytes() == b"first"


def test_two_shares_with_the_same_digest_are_independent(lender):
    shares = lender.share(), lender.share(name="nested/twin")
    for _ in range(2):
        job = lender.job(*shares).take()
        assert (
            describe(job.data) == describe(job.data.with_name("nested") / "twin") == describe(lender.source)
        )
        (job.data / "a.txt").write_bytes(b"changed")
        assert describe(job.data.with_name("nested") / "twin") == describe(lender.source)
        job.return_to_cache()
    assert len(list(lender.cache.directory.iterdir())) == 2


def test_changed_attributes_are_applied_without_a_copy(lender):
    job = lender.job(lender.share()).take()
    with (job.data / "a.txt").open("rb") as first:
        job.return_to_cache()
        (lender.source / "a.txt").chmod(0o640)
        os.utime(lender.source / "a.txt", (1000.5, 1000.5))
        (lender.source / "link").rename(lender.source / "renamed")
        job = lender.job(lender.share()).take()
        assert describe(job.data) == describe(lender.source)
        assert os.path.samestat(os.fstat(first.fileno()), (job.data / "a.txt").stat())


@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
@pytest.mark.parametrize("is_resumed", [True, False], ids=["resumed", "stopped"])
def test_a_crash_while_borrowing_is_harmless(lender, path, is_resumed):
    share = lender.share(path)
    for count in itertools.count():
        lender.cache.clear()
        job = lender.job(share)
        has_crashed = crashes(job.take, count, lender.store.directory)
        job.restart()
        if is_resumed:
            assert describe(job.take().data) == describe(lender.source / path)
            assert is_readable(lender.store, share)
        assert not os.path.lexists(job.return_to_cache().data)
        job = lender.job(share).take()
        assert describe(job.data) == describe(lender.source / path)
        job.return_to_cache()
        if not has_crashed:
            break
    assert count > 10


def test_a_crash_while_giving_back_loses_nothing(lender):
    share, written = lender.share(), {"part/b.txt": b"changed", "part/c": b"c", "new/d": b"d"}
    for count in itertools.count():
        job = lender.job(share).take()
        assert describe(job.data) == describe(lender.source)
        write_tree(job.data, written)
        has_crashed = crashes(job.return_to_cache, count, lender.store.directory)
        assert read_tree(job.restart().return_to_cache().data) == written
        if not has_crashed:
            break
    assert count > 5


def test_a_job_keeps_its_changes_across_a_restart(lender):
    job = lender.job(lender.share()).take()
    write_tree(job.data, {"a.txt": b"changed"})
    assert read_tree(job.restart().take(has_run=True).data) == DATA | dict.fromkeys(
        ["a.txt", "link"], b"changed"
    )


@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
def test_a_cache_on_another_file_system_is_copied_from(lender, monkeypatch, path):
    def replace(source, target, real=files.replace):
        if source.is_relative_to(lender.cache.directory) != target.is_relative_to(lender.cache.directory):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
        real(source, target)

    monkeypatch.setattr(files, "replace", replace)
    share = lender.share(path)
    lender.job(share).take().return_to_cache()
    for count in itertools.count():
        job = lender.job(share)
        has_crashed = crashes(job.take, count, lender.store.directory)
        assert describe(job.restart().take().data) == describe(lender.source / path)
        changed = job.data if path else job.data / "a.txt"
        changed.write_bytes(b"changed")
        job.restart().take(has_run=True).return_to_cache()
        assert changed.read_bytes() == b"changed"
        if not has_crashed:
            break
    assert "Copying data, because it cannot be moved" in lender.notes[0]
    assert len(list(lender.cache.directory.iterdir())) == 1


def test_a_read_only_checkout_of_the_previous_release_is_lent_with_the_right_modes(lender):
    share = lender.share()
    content = lender.cache.get(share.digest, "data", lender.downloader, read_only=True)
    assert not (content / "a.txt").stat().st_mode & stat.S_IWUSR
    assert describe(lender.job(share).take().data) == describe(lender.source)
    assert content.is_symlink()


@pytest.mark.parametrize("has_run", [False, True])
def test_a_job_of_the_previous_release_continues(lender, has_run):
    share = lender.share().model_copy(update={"attributes": ""})
    content = lender.cache.get(share.digest, "data", lender.downloader, read_only=True)
    job = lender.job(share)
    job.data.symlink_to(content)
    assert read_tree(job.take(has_run).data) == DATA
    write_tree(job.data, {"new": b"new"})
    job.return_to_cache()
    assert read_tree(lender.job(share).take().data) == DATA


def test_a_shipped_file_is_not_replaced_by_shared_data(lender):
    job = lender.job(lender.share())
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

        def acquire(key_locks, key, real=locks.KeyLocks._acquire):
            if not (is_free := real(key_locks, key)):
                self._waiting.add(threading.get_ident())
            return is_free

        monkeypatch.setattr(locks.KeyLocks, "_acquire", acquire)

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
def order(lender, monkeypatch):
    with ThreadPoolExecutor(4) as pool:
        interleaving = Interleaving(monkeypatch, pool)
        yield interleaving
        interleaving.resume.set()


@pytest.mark.parametrize("path", ["", "a.txt"], ids=["directory", "file"])
def test_simultaneous_jobs_get_their_own_copies_from_one_download(lender, order, monkeypatch, path):
    share = lender.share(path)
    jobs = [lender.job(share) for _ in range(4)]
    futures = [order.start_until(jobs[0].take, lender.cache, "restore")]  # it has chosen its checkout
    monkeypatch.setattr(Downloader, "_fetch", Mock(side_effect=AssertionError))
    futures += [order.start_until_blocked(job.take) for job in jobs[1:]]
    order.resume.set()
    for future in futures:
        future.result()
    (jobs[0].data if path else jobs[0].data / "a.txt").write_bytes(b"changed")
    assert [describe(job.data) for job in jobs[1:]] == [describe(lender.source / path)] * 3
    for job in jobs:
        job.return_to_cache()
    assert describe(lender.job(share).take().data) == describe(lender.source / path)


def test_data_is_not_returned_while_another_job_copies_it(lender, order, monkeypatch):
    share = lender.share()
    first, second = lender.job(share).take(), lender.job(share)
    monkeypatch.setattr(Downloader, "_fetch", Mock(side_effect=AssertionError))
    copying = order.start_until(second.take, Downloader, "write")
    returning = order.start_until_blocked(first.return_to_cache)
    order.resume.set()
    assert describe(copying.result().data) == describe(lender.source)
    assert not returning.result().data.exists()


def test_a_job_that_starts_during_a_return_gets_the_returned_data(lender, order):
    share = lender.share()
    returning = order.start_until(lender.job(share).take().return_to_cache, Loan, "_move_back")
    taking = order.start_until_blocked(lender.job(share).take)
    order.resume.set()
    returning.result()
    assert describe(taking.result().data) == describe(lender.source)
    assert len(list(lender.cache.directory.iterdir())) == 1


def test_a_download_does_not_delay_the_end_of_another_job(lender, order):
    share = lender.share()
    first = lender.job(share).take()
    write_tree(first.data, {"a.txt": b"changed"})
    downloading = order.start_until(lender.job(share).take, Downloader, "_fetch")
    assert read_tree(first.return_to_cache().data) == {"a.txt": b"changed"}
    order.resume.set()
    assert describe(downloading.result().data) == describe(lender.source)


def test_a_job_can_be_stopped_while_it_waits_for_another(lender, order):
    share = lender.share()
    with lender.cache.lock(share.digest):
        waiting = order.start_until_blocked(lender.job(share).take)
        lender.downloader.cancel.is_set.return_value = True
        with pytest.raises(Canceled):
            waiting.result()


def test_a_receipt_from_before_a_crash_does_not_claim_another_jobs_loan(lender):
    share = lender.share()
    first = lender.job(share).take()
    receipt = first.data.parent.with_name("loan-0")
    entry = receipt.read_bytes()
    first.return_to_cache()
    receipt.write_bytes(entry)
    lender.job(share).take()
    first.restart().return_to_cache()
    assert is_readable(lender.store, share)


def test_simultaneous_jobs_share_one_checkout_of_a_model(lender, order):
    digest = lender.share().digest

    def get():
        return lender.cache.get(digest, "model", lender.downloader)

    first = order.start_until(get, Downloader, "write")
    second = order.start_until_blocked(get)
    order.resume.set()
    assert first.result() == second.result()


def test_an_outdated_model_is_kept_while_another_job_reads_it(lender):
    digest = lender.share().digest
    with lender.cache.reserve([digest]):
        old = lender.cache.get(digest, "model", lender.downloader)
        os.utime(old / "a.txt", (1, 1))
        with lender.cache.reserve([digest]):
            assert lender.cache.get(digest, "model", lender.downloader) != old
        assert read_tree(old) == DATA
