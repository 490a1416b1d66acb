"""Tests of the client against a fake peer, without torch: operations, flow control, failures and shutdown."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from support.peers.fakepeer import FakePeer, join_request
from support.peers.local import connected_pair
from support.ranks.spawned import ROOT, machine_dirs
from support.running.waiting import DEADLINE_S, HOUR_S, wait_until

from frogzmq.base.platform import polling
from frogzmq.base.types import Descriptor, OpKind, Order, ReduceOp
from frogzmq.client.options import Options, options_from
from frogzmq.errors import (
    ConfigError,
    DeadlineExceeded,
    FrogError,
    GroupBroken,
    PeerUnreachable,
    RankLost,
    StoreFull,
)
from frogzmq.fabric.client import segments
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.connection import PeerConnection
from frogzmq.fabric.client.group import COPY_STEP_BYTES, GroupHandle
from frogzmq.fabric.core.collectives.group import MAX_WINDOWS_AHEAD
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire import local as w
from frogzmq.fabric.wire.limits import OPS_IN_FLIGHT
from frogzmq.fabric.wire.messages.collectives import Consumed, Freed, Post, Ready
from frogzmq.fabric.wire.messages.groups import Leave, LocalNote, LocalSites
from frogzmq.fabric.wire.messages.session import LocalBye


@pytest.fixture
def runtime_dir() -> Iterator[Path]:
    (path,) = machine_dirs(1)
    yield path
    shutil.rmtree(path, ignore_errors=True)  # The peer may already have removed it along with its arena.


@pytest.fixture
def peer(runtime_dir: Path) -> Iterator[FakePeer]:
    with FakePeer(runtime_dir) as peer:
        yield peer


def join_all(runtime_dir: Path, size: int, timeout_s: float = HOUR_S) -> list[GroupHandle]:
    clients = [Client(runtime_dir) for _ in range(size)]
    groups: dict[int, GroupHandle] = {}

    def join(rank: int) -> None:
        groups[rank] = clients[rank].join(join_request(rank, size, timeout_s=timeout_s))

    threads = [threading.Thread(target=join, args=(r,)) for r in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    return [groups[r] for r in range(size)]


def close_all(groups: list[GroupHandle]) -> None:
    for group in groups:
        group.client.close()


def all_reduce(n: int, dtype: str = "float32") -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype, (n,))


def post_all_reduce(group: GroupHandle, n: int, value: float, **options: object):
    """Post an all-reduce of ``n`` copies of ``value``, and return the operation and its output array."""
    data = np.full(n, value, np.float32)
    out = np.zeros(n, np.float32)
    return group.post(all_reduce(n), data.view(np.uint8), [out.view(np.uint8)], **options), out


def test_new_sites_apply_from_their_first_operation(runtime_dir: Path, peer: FakePeer) -> None:
    groups = join_all(runtime_dir, 3)
    group = groups[0]
    for seq, sites in ((2, [0, 0, 1]), (3, [])):
        group.heard(LocalSites(handle=group.handle, seq=seq, sites=sites))
    for expected in ((), (0, 0, 1), ()):
        for op, _ in [post_all_reduce(rank, 1, 1.0) for rank in groups]:
            op.wait()
        assert group.sites == expected
    close_all(groups)


@pytest.mark.parametrize("n", [0, 1, 7, 1000, 100_003, 5_000_000])
def test_all_reduce_of_every_size(runtime_dir: Path, peer: FakePeer, n: int) -> None:
    groups = join_all(runtime_dir, 2)
    ops = [post_all_reduce(group, n, rank + 1.0) for rank, group in enumerate(groups)]
    for op, out in ops:
        op.wait(DEADLINE_S)
        assert (out == 3.0).all()
    close_all(groups)


@pytest.mark.integration
def test_large_contribution_reports_progress_while_it_is_copied(runtime_dir: Path, peer: FakePeer) -> None:
    groups = join_all(runtime_dir, 1)
    op, _ = post_all_reduce(groups[0], 5_000_000, 1.0)
    op.wait(DEADLINE_S)
    post = peer.received(Post)[0]
    assert (post.nbytes, post.ready) == (20_000_000, COPY_STEP_BYTES)
    steps = [*range(2 * COPY_STEP_BYTES, 20_000_000, COPY_STEP_BYTES), 20_000_000]
    assert [m.ready for m in peer.received(Ready, len(steps))] == steps
    assert peer.received(Consumed) == [Consumed(1, 1)]
    close_all(groups)


def test_result_fills_multiple_output_buffers_in_order(runtime_dir: Path, peer: FakePeer) -> None:
    groups = join_all(runtime_dir, 1)
    data = np.arange(100_000, dtype=np.uint8)
    sinks = [np.zeros(n, np.uint8) for n in (1, 0, 49_999, 50_000)]
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (100_000,))
    groups[0].post(descriptor, data, sinks).wait(DEADLINE_S)
    assert (np.concatenate(sinks) == data).all()
    close_all(groups)


@pytest.mark.integration
def test_ops_beyond_the_window_queue_and_complete(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    ops = [post_all_reduce(groups[0], 10, float(i)) for i in range(3 * OPS_IN_FLIGHT)]
    wait_until(lambda: len(peer.held) >= OPS_IN_FLIGHT)
    assert len(peer.received(Post)) == OPS_IN_FLIGHT
    peer.release()
    for i, (op, out) in enumerate(ops):
        op.wait(DEADLINE_S)
        assert out[0] == i
    assert [m.seq for m in peer.received(Post)] == list(range(1, 3 * OPS_IN_FLIGHT + 1))
    close_all(groups)


@pytest.mark.integration
def test_later_ops_overtake_a_slow_one_only_as_far_as_peers_accept_their_chunks(runtime_dir, peer) -> None:
    accepted_ops = MAX_WINDOWS_AHEAD * CoreSettings().window
    last = accepted_ops - OPS_IN_FLIGHT  # Another rank can be this many ops further.
    peer.hold_seqs = {1}
    groups = join_all(runtime_dir, 1)
    ops = [post_all_reduce(groups[0], 10, float(i)) for i in range(accepted_ops)]
    for op, _ in ops[1:last]:
        op.wait(DEADLINE_S)
    assert (len(peer.received(Post)), groups[0].in_flight) == (last, 1)
    peer.release()
    for i, (op, out) in enumerate(ops):
        op.wait(DEADLINE_S)
        assert out[0] == i
    close_all(groups)


@pytest.mark.integration
def test_rank_leaves_the_group_even_if_close_is_interrupted(runtime_dir: Path, peer: FakePeer) -> None:
    groups = join_all(runtime_dir, 2)
    for value in (1.0, 2.0):  # The second operation waits for the first, which waits for the other rank.
        post_all_reduce(groups[0], 4, value, fence=True)
    main = threading.main_thread().ident
    assert main is not None
    threading.Timer(0.3, signal.pthread_kill, (main, signal.SIGINT)).start()
    with pytest.raises(KeyboardInterrupt):
        groups[0].close()
    assert groups[0].left
    close_all(groups)


@pytest.mark.integration
def test_fence_waits_for_earlier_ops(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    first, _ = post_all_reduce(groups[0], 10, 1.0)
    barrier = groups[0].post(Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,)), fence=True)
    time.sleep(0.3)
    assert [m.seq for m in peer.received(Post)] == [1]
    assert not barrier.is_done()
    peer.release()
    barrier.wait(DEADLINE_S)
    assert first.done
    close_all(groups)


def test_callbacks_run_once_without_a_call_to_wait(runtime_dir: Path, peer: FakePeer) -> None:
    groups = join_all(runtime_dir, 2)
    ops = [post_all_reduce(group, 100_000, 1.0) for group in groups]
    completed: list[int] = []
    all_done = threading.Event()

    def on_done(op: object) -> None:
        completed.append(op.seq)
        if len(completed) == 2:
            all_done.set()

    for op, _ in ops:
        op.add_done_callback(on_done)
    assert all_done.wait(DEADLINE_S)
    assert completed == [1, 1]
    assert all((out == 2.0).all() for _, out in ops)
    late_calls: list[int] = []
    ops[0][0].add_done_callback(lambda op: late_calls.append(op.seq))
    assert late_calls == [1]
    close_all(groups)


@pytest.mark.integration
def test_many_threads_wait_for_one_op(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    op, out = post_all_reduce(groups[0], 10, 4.0)
    errors: list[BaseException] = []

    def wait() -> None:
        try:
            op.wait(DEADLINE_S)
            assert out[0] == 4.0
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=wait) for _ in range(8)]
    for thread in threads:
        thread.start()
    time.sleep(0.1)
    peer.release()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert not any(thread.is_alive() for thread in threads)
    assert errors == []
    close_all(groups)


@pytest.mark.integration
def test_wait_timeout_does_not_cancel_the_op(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    peer.explanation = "rank 9 has not called it"
    groups = join_all(runtime_dir, 1)
    op, out = post_all_reduce(groups[0], 10, 1.0)
    with pytest.raises(DeadlineExceeded, match="operation 1 .*all_reduce.*rank 9 has not called it"):
        op.wait(0.05)
    peer.release()
    op.wait(DEADLINE_S)
    assert out[0] == 1.0
    close_all(groups)


@pytest.mark.integration
def test_op_timeout_names_the_missing_rank_and_breaks_the_group(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    peer.explanation = "rank 9 has not called it"
    groups = join_all(runtime_dir, 1)
    op, _ = post_all_reduce(groups[0], 10, 1.0, timeout_s=0.3)
    with pytest.raises(DeadlineExceeded, match=r"operation 1 of group 'test'.*float32\[10\].*rank 9 has not"):
        op.wait()
    with pytest.raises(DeadlineExceeded):
        post_all_reduce(groups[0], 10, 1.0)
    leave = peer.received(Leave)[0]
    assert not leave.clean
    assert "DeadlineExceeded" in leave.reason
    close_all(groups)


@pytest.mark.integration
def test_op_times_out_without_a_call_to_wait(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    failed = threading.Event()
    op, _ = post_all_reduce(groups[0], 10, 1.0, timeout_s=0.3)
    op.add_done_callback(lambda _: failed.set())
    assert failed.wait(DEADLINE_S)
    assert isinstance(op.error, DeadlineExceeded)
    close_all(groups)


@pytest.mark.integration
def test_failure_affects_later_ops_but_not_earlier_ones(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    first, out = post_all_reduce(groups[0], 10, 1.0)
    second, untouched = post_all_reduce(groups[0], 10, 1.0)
    wait_until(lambda: len(peer.held) == 2)
    peer.fail(2, "RankLost", "rank 3 was killed")
    with pytest.raises(RankLost, match="rank 3 was killed"):
        second.wait(DEADLINE_S)
    with pytest.raises(RankLost):
        second.wait()
    assert not untouched.any()
    with pytest.raises(RankLost):
        post_all_reduce(groups[0], 10, 1.0)
    peer.release()
    first.wait(DEADLINE_S)
    assert out[0] == 1.0
    close_all(groups)


def test_segmented_op_fails_as_soon_as_one_segment_fails(
    runtime_dir: Path, peer: FakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error is raised without waiting for earlier segments, which may take minutes on a slow link."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 << 20)
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    earlier, _ = post_all_reduce(groups[0], 10, 1.0)
    large, out = post_all_reduce(groups[0], 1 << 20, 1.0)
    peer.fail(4, "RankLost", "rank 3 was killed")
    with pytest.raises(RankLost, match="rank 3 was killed"):
        large.wait(DEADLINE_S)
    peer.hold = False
    peer.release()
    earlier.wait(DEADLINE_S)
    assert not out.any()  # Results of the earlier segments are discarded after the failure.
    close_all(groups)


@pytest.mark.integration
def test_losing_the_peer_fails_pending_and_new_ops(runtime_dir: Path, peer: FakePeer) -> None:
    peer.hold = True
    groups = join_all(runtime_dir, 1)
    op, _ = post_all_reduce(groups[0], 10, 1.0)
    threading.Timer(0.2, peer.kill).start()
    with pytest.raises(PeerUnreachable, match="this machine's peer"):
        op.wait(DEADLINE_S)
    with pytest.raises(PeerUnreachable):
        post_all_reduce(groups[0], 10, 1.0)
    close_all(groups)


@pytest.mark.integration
def test_full_arena_fails_the_op_and_reports_the_reason_to_the_peer(runtime_dir: Path) -> None:
    with FakePeer(runtime_dir, max_lease=1 << 20) as peer:
        groups = join_all(runtime_dir, 1)
        op, _ = post_all_reduce(groups[0], 1_000_000, 1.0)
        with pytest.raises(StoreFull, match="the arena is full"):
            op.wait(DEADLINE_S)
        close_all(groups)
        assert "StoreFull" in peer.received(Leave)[0].reason


def test_queued_ops_complete_if_the_arena_fits_only_one_at_a_time(runtime_dir: Path) -> None:
    with FakePeer(runtime_dir, max_lease=1 << 20):
        groups = join_all(runtime_dir, 1)
        ops = [post_all_reduce(groups[0], 200_000, float(i)) for i in range(10)]
        for i, (op, out) in enumerate(ops):
            op.wait(DEADLINE_S)
            assert out[0] == i
        close_all(groups)


def test_notes_from_the_peer_are_logged(
    runtime_dir: Path, peer: FakePeer, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, logger="frogzmq"):
        (group,) = join_all(runtime_dir, 1)
        group.client._dispatch(LocalNote(handle=group.handle, text="Receipts differ."))
        close_all([group])
    levels = {record.getMessage(): record.levelno for record in caplog.records}
    assert levels["Group 'test': rank 0 is here"] == logging.INFO  # sent while the group was forming
    assert levels["Group 'test': Receipts differ."] == logging.WARNING


@pytest.mark.integration
def test_join_times_out_if_a_rank_is_missing(
    runtime_dir: Path, peer: FakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("frogzmq.fabric.client.client.JOIN_GRACE_S", 0.1)
    client = Client(runtime_dir)
    with pytest.raises(DeadlineExceeded, match="Group 'test' did not form"):
        client.join(join_request(0, 2, timeout_s=0.2))
    assert client.groups() == []
    client.close()


def test_peek_reassembles_a_fragmented_reply(runtime_dir: Path, peer: FakePeer) -> None:
    client = Client(runtime_dir)
    assert len(client.peek()["filler"]) == 100_000
    client.close()


@pytest.mark.integration
def test_close_stops_all_threads_and_disconnects_cleanly(runtime_dir: Path, peer: FakePeer) -> None:
    earlier = set(threading.enumerate())  # such as those of a streamed model that has not been collected
    groups = join_all(runtime_dir, 1)
    op, _ = post_all_reduce(groups[0], 10, 1.0)
    op.add_done_callback(lambda _: None)
    op.wait(DEADLINE_S)
    groups[0].close()
    with pytest.raises(GroupBroken, match="destroyed"):
        post_all_reduce(groups[0], 10, 1.0)
    groups[0].client.close()
    threads = {t.name for t in set(threading.enumerate()) - earlier if t.name.startswith("frogzmq")}
    assert not threads - {"frogzmq-accept"}  # that one belongs to the fake peer
    assert peer.received(Leave)[0].clean
    assert peer.received(LocalBye)[0].clean


@pytest.mark.integration
def test_client_raises_in_a_forked_child_and_still_works_in_the_parent(
    runtime_dir: Path, peer: FakePeer
) -> None:
    groups = join_all(runtime_dir, 1)
    op, _ = post_all_reduce(groups[0], 10, 1.0)
    op.wait(DEADLINE_S)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            post_all_reduce(groups[0], 10, 1.0)
        except RuntimeError as error:
            code = 0 if "fork" in str(error) else 2
        finally:
            groups[0].client.close()
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    op, out = post_all_reduce(groups[0], 10, 2.0)
    op.wait(DEADLINE_S)
    assert out[0] == 2.0
    close_all(groups)


def start_script(runtime_dir: Path, body: str, **env: str) -> subprocess.Popen[str]:
    script = """
import os, sys, time
sys.path.insert(0, os.environ["TESTS"])
import numpy as np
from support.peers.fakepeer import join_request
from frogzmq.fabric.client.client import Client
client = Client()
group = client.join(join_request(0, 1))
print("joined", flush=True)
"""
    child_env = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "TESTS": str(ROOT / "tests"),
        "FROGZMQ_RUNTIME_DIR": str(runtime_dir),
        **env,
    }
    return subprocess.Popen(
        [sys.executable, "-c", script + textwrap.dedent(body)],
        env=child_env,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.integration
def test_uncaught_exception_is_reported_before_exit_handlers_run(runtime_dir: Path, peer: FakePeer) -> None:
    body = """
    import atexit
    atexit.register(lambda: time.sleep(0.2))
    raise ValueError("bad batch")
    """
    process = start_script(runtime_dir, body)
    _, stderr = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 1
    assert "bad batch" in stderr
    assert [(m.clean, m.reason) for m in peer.received(LocalBye)] == [(False, "ValueError: “bad batch”")]


@pytest.mark.integration
def test_keyboard_interrupt_is_reported_to_the_peer(runtime_dir: Path, peer: FakePeer) -> None:
    process = start_script(runtime_dir, "time.sleep(600)")
    assert process.stdout.readline() == "joined\n"
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=DEADLINE_S)
    assert process.returncode != 0
    assert [(m.clean, m.reason) for m in peer.received(LocalBye)] == [(False, "interrupted")]


@pytest.mark.integration
def test_normal_exit_without_close_is_reported_as_clean(runtime_dir: Path, peer: FakePeer) -> None:
    process = start_script(runtime_dir, "pass")
    process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0
    assert [(m.clean, m.reason) for m in peer.received(LocalBye)] == [(True, "exited")]


@pytest.mark.linux
@pytest.mark.integration
def test_rank_exits_when_its_launcher_is_killed(runtime_dir: Path, peer: FakePeer) -> None:
    launcher = """
import os, subprocess, sys
child = subprocess.Popen([sys.executable, "-c", sys.argv[1]])
print(child.pid, flush=True)
child.wait()
"""
    worker = """
import os, sys, time
sys.path.insert(0, os.environ["TESTS"])
from frogzmq.fabric.client.client import Client
client = Client()
print("up", flush=True)
time.sleep(600)
"""
    env = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "TESTS": str(ROOT / "tests"),
        "FROGZMQ_RUNTIME_DIR": str(runtime_dir),
        "TORCHELASTIC_RUN_ID": "x",
    }
    process = subprocess.Popen(
        [sys.executable, "-c", launcher, worker], env=env, stdout=subprocess.PIPE, text=True
    )
    pid = int(process.stdout.readline())
    assert process.stdout.readline() == "up\n"
    process.kill()
    process.wait()
    wait_until(lambda: not Path(f"/proc/{pid}/exe").exists(), "the rank to exit")
    process.stdout.close()
    assert [m.clean for m in peer.received(LocalBye)] == [False]
    assert "launcher" in peer.received(LocalBye)[0].reason


@pytest.mark.integration
def test_peer_startup_error_includes_the_peer_output(
    runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = runtime_dir / "python"
    fake.write_text("#!/bin/sh\necho 'example startup error' >&2\nexit 3\n")
    fake.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(fake))
    with pytest.raises(
        PeerUnreachable, match=r"(?s)failed to start: it exited with code 3.*example startup error"
    ):
        Client(runtime_dir)


def test_options_are_resolved_and_errors_list_the_valid_choices() -> None:
    with pytest.raises(ConfigError, match=r"has no option 'mod'.*did you mean 'mode'.*mode, order"):
        Options(mod="shard")
    with pytest.raises(ConfigError, match=r"'sharp'.*'shard'.*auto, shard, faithful"):
        Options(mode="sharp")
    with pytest.raises(ConfigError, match=r"'glo'.*'gloo'.*machine, rank, gloo"):
        Options(order="glo")
    with pytest.raises(ConfigError, match="must be a frogzmq.Options"):
        options_from(3)
    assert options_from({"order": "rank"}).resolve({}).order == Order.RANK
    assert options_from(None).resolve({"FROGZMQ_ORDER": "rank"}).order == Order.RANK
    assert Options(order="machine").resolve({"FROGZMQ_ORDER": "rank"}).order == Order.MACHINE
    assert options_from(None).resolve({"FROGZMQ_ORDER": "gloo"}).order == Order.GLOO
    with pytest.raises(ConfigError, match="FROGZMQ_ORDER"):
        options_from(None).resolve({"FROGZMQ_ORDER": "ring"})


def test_closing_the_connection_during_a_handler_does_not_raise_in_the_reader(tmp_path: Path) -> None:
    """The background thread may be about to reply when another thread closes the connection."""
    client_socket, peer_socket = connected_pair(tmp_path)
    lost: list[FrogError] = []

    def on_message(_: object) -> None:
        connection.close(PeerUnreachable("closed"))
        connection.send(w.encode(Consumed(1, 1)))

    connection = PeerConnection(client_socket, on_message, lambda now: None, lost.append, lambda now: None)
    peer_socket.send(w.encode(Freed(1, 1)))
    assert polling.wait_for(client_socket.fileno(), polling.READ, DEADLINE_S)
    connection.pump()
    assert [str(error) for error in lost] == ["closed"]
    peer_socket.close()


def test_options_are_hashable_and_print_as_a_call() -> None:
    assert len({Options(order="rank"), Options(order="rank"), Options()}) == 2
    assert repr(Options(verify=True)) == "frogzmq.Options(mode=None, order=None, receipts=None, verify=True)"
