"""A process's socket to its machine's peer, shared by all of its threads.

Only one thread at a time reads the socket. This module calls that thread the *leader* (see
``PeerConnection``), which is unrelated to the leader of a ``Team``.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from frogzmq.base.platform import forks, local_socket, polling
from frogzmq.errors import FrogError, PeerUnreachable, WireError
from frogzmq.fabric.client.handles import PendingReply, Waitable, copy_error
from frogzmq.fabric.runtime.control import SEND_TIMEOUT_S, stop_reason
from frogzmq.fabric.wire import limits, local

T = TypeVar("T")
TICK_INTERVAL_S = 0.2  # how often an idle leader thread checks deadlines; each wake-up costs about 20 us
POLL_INTERVAL_S = 0.02  # the background thread's shorter interval, used once `schedule_due` has been called


class PeerConnection:
    """One connection to the peer's local socket, shared by all threads of a process.

    Any thread may send. Only one thread at a time, the *leader*, reads the socket:

    * A waiting thread becomes the leader if there is none and reads the socket itself, so a small op needs no
      handoff between threads.
    * The other *waiters* wake up when their result has arrived or the leader steps down.
    * A background thread leads only while there is *demand*, which means that something (a future or a queued
      op) needs replies to be processed even if no thread is waiting.

    Args:
        sock: The connected socket, after the handshake.
        dispatch: Called by the leader for every message. It must not block or run user code.
        on_tick: Called by the leader with the current time, a few times a second.
        on_lost: Called once, with the error, when the connection is lost or closed.
        on_due: Called with the current time, once the time that was passed to ``schedule_due`` has come.
    """

    def __init__(
        self,
        sock: local_socket.Connection,
        dispatch: Callable[[local.Datagram], None],
        on_tick: Callable[[float], None],
        on_lost: Callable[[FrogError], None],
        on_due: Callable[[float], None],
    ) -> None:
        local_socket.set_timeouts(sock, TICK_INTERVAL_S, SEND_TIMEOUT_S)
        self._sock = sock
        self._dispatch = dispatch
        self._on_tick = on_tick
        self._on_lost = on_lost
        self._on_due = on_due
        self._assembler = local.Assembler(local.FROM_PEER)
        # The extra byte reveals a datagram that exceeds the limit.
        self._buffer = memoryview(bytearray(limits.DATAGRAM_BYTES + 1))
        self._json_lock = forks.lock()
        self._leader_lock = forks.lock()
        self._wakeup = threading.Condition(forks.lock())
        self._waiters = 0
        self._demand = 0
        self._thread: threading.Thread | None = None
        self._next_tick_at = time.monotonic() + TICK_INTERVAL_S
        self._due_at = math.inf
        self._poll_interval_s = TICK_INTERVAL_S
        self.lost: FrogError | None = None  # why the connection has ended; None while it is usable

    # ------------------------------------------------------------------ sending
    def send(self, datagram: bytes) -> None:
        """Send one datagram from any thread. Raise ``PeerUnreachable`` if the peer is gone or stuck."""
        try:
            self._sock.send(datagram)
        except BlockingIOError:
            raise self._mark_lost("the peer does not read its socket. It may be suspended.") from None
        except OSError as error:
            if isinstance(error, ConnectionError) and (reason := stop_reason(self._sock)):
                raise self.peer_stopped(reason) from None
            raise self._mark_lost(f"sending failed ({error.strerror or error}).") from None

    def send_json(self, message: local.Json) -> None:
        with self._json_lock:
            for datagram in local.encode_json(message):
                self.send(datagram)

    # ---------------------------------------------------------------- receiving
    def wait_for(self, waitable: Waitable, deadline: float) -> bool:
        """Wait until ``waitable`` is done, the connection is lost or ``deadline`` (monotonic seconds) passes.

        Return whether ``waitable`` is done.
        """
        while not waitable.done and self.lost is None:
            if self._leader_lock.acquire(blocking=False):
                try:
                    self._receive_until(waitable, deadline)
                finally:
                    self._release_leadership()
            else:
                self._wait_for_leader(waitable, deadline)
            if not waitable.done and time.monotonic() >= deadline:
                break
        return waitable.done

    def wait_for_reply(self, reply: PendingReply, timeout_s: float, timeout_error: FrogError) -> object:
        """Wait for a reply and return its value. Raise its error, or ``timeout_error`` if it is late."""
        if not self.wait_for(reply, time.monotonic() + timeout_s):
            raise timeout_error if self.lost is None else copy_error(self.lost)
        if reply.error is not None:
            raise copy_error(reply.error)
        return reply.value

    def pump(self, limit: float = math.inf) -> None:
        """Process up to ``limit`` datagrams that have arrived, unless another thread is the leader."""
        if self.lost is not None or not self._leader_lock.acquire(blocking=False):
            return
        try:
            while limit > 0 and self._receive(local_socket.DONT_WAIT):
                limit -= 1
        finally:
            self._release_leadership()

    def _receive_until(self, waitable: Waitable, deadline: float) -> None:
        while not waitable.done and self.lost is None:
            remaining_s = deadline - time.monotonic()
            if remaining_s < TICK_INTERVAL_S and not self._readable(remaining_s):
                return
            self._receive(0)

    def _readable(self, timeout_s: float) -> bool:
        try:
            return polling.wait_for(self._sock.fileno(), polling.READ, max(0.0, timeout_s))
        except (OSError, ValueError):  # another thread has closed the socket, which `_receive` reports
            return True

    def _receive(self, flags: int) -> bool:
        """Read and dispatch one datagram. Return False if none arrived or the connection has ended.

        This blocks for up to ``TICK_INTERVAL_S``, unless ``flags`` contains ``DONT_WAIT``.
        """
        size = -1
        try:
            size = self._sock.recv_into(self._buffer, 0, flags)
        except (BlockingIOError, InterruptedError):
            pass
        except ConnectionResetError:
            # The peer closed the socket before it had read everything. The kernel reports this once, ahead of
            # the datagrams that the peer had already sent. Keep reading, because those contain the reason.
            return True
        except OSError as error:
            self._mark_lost(f"receiving failed ({error.strerror or error}).")
            return False
        if size == 0:
            self._mark_lost("the peer closed the connection, because it was stopped or killed.")
            return False
        if size > 0:
            self._handle_datagram(self._buffer[:size])
        now = time.monotonic()
        if now >= self._next_tick_at:
            self._next_tick_at = now + TICK_INTERVAL_S
            self._call_handler(self._on_tick, now)
        return size > 0

    def _handle_datagram(self, datagram: memoryview) -> None:
        try:
            message = self._assembler.feed(datagram)
        except WireError as error:
            self._mark_lost(f"the peer sent a message that this release cannot parse: {error}", error)
            return
        if message is not None:
            self._call_handler(self._dispatch, message)
            if self._waiters:
                self._wake()

    def _call_handler(self, handler: Callable[[T], None], argument: T) -> None:
        """Call ``handler(argument)``. Ignore a failure to send if the connection has ended."""
        try:
            handler(argument)
        except FrogError:
            if self.lost is None:
                raise

    def _release_leadership(self) -> None:
        self._leader_lock.release()
        if self._waiters or self._demand:
            self._wake()

    def _wake(self) -> None:
        with self._wakeup:
            self._wakeup.notify_all()

    def _wait_for_leader(self, waitable: Waitable, deadline: float) -> None:
        """Sleep as a waiter until the leader dispatches a message or steps down, for at most one tick."""
        with self._wakeup:
            self._waiters += 1
            try:
                # The leader may have stepped down before this thread was counted as a waiter.
                if not waitable.done and self._leader_lock.locked():
                    self._wakeup.wait(max(0.0, min(TICK_INTERVAL_S, deadline - time.monotonic())))
            finally:
                self._waiters -= 1

    # --------------------------------------------------------------- background
    def add_demand(self) -> None:
        """Have the background thread receive whenever no other thread does, until ``drop_demand``."""
        with self._wakeup:
            self._demand += 1
            if self._thread is None and self.lost is None:
                self._thread = threading.Thread(target=self._run_background, name="frogzmq-lead", daemon=True)
                self._thread.start()
            elif self._demand == 1:
                self._wakeup.notify_all()

    def drop_demand(self) -> None:
        with self._wakeup:
            self._demand -= 1

    def schedule_due(self, due_at: float) -> None:
        """Have ``on_due`` called soon after ``due_at`` (monotonic seconds), provided that there is demand."""
        self._due_at = min(self._due_at, due_at)
        self._poll_interval_s = POLL_INTERVAL_S

    def _run_background(self) -> None:
        while True:
            with self._wakeup:
                if self.lost is None and (self._demand <= 0 or self._leader_lock.locked()):
                    self._wakeup.wait(None if self._demand <= 0 else self._poll_interval_s)
            if self.lost is not None:
                return
            self._run_due()
            if self._demand <= 0 or not self._leader_lock.acquire(blocking=False):
                continue
            try:
                # Yield to a waiting thread after the current message, so that its reply needs no handoff.
                while self._demand > 0 and not self._waiters and self.lost is None:
                    self._readable(self._poll_interval_s)
                    self._receive(local_socket.DONT_WAIT)
                    self._run_due()
            finally:
                self._release_leadership()
            if self._waiters:
                time.sleep(0)  # release the GIL, so that a waiter can become the leader

    def _run_due(self) -> None:
        now = time.monotonic()
        if now >= self._due_at:
            self._due_at = math.inf
            self._call_handler(self._on_due, now)

    # -------------------------------------------------------------------- shutdown
    def peer_stopped(self, reason: str) -> FrogError:
        """Mark the connection as lost, with the reason that the peer reported for stopping."""
        return self._mark_lost(f"the peer has stopped: {reason}")

    def _mark_lost(self, reason: str, error: FrogError | None = None) -> FrogError:
        if self.lost is None:
            self.lost = error or PeerUnreachable(f"Lost the connection to this machine's peer: {reason}")
            self._on_lost(self.lost)
            self._wake()
        return self.lost

    def limit_send_time(self, timeout_s: float) -> None:
        local_socket.set_timeouts(self._sock, TICK_INTERVAL_S, timeout_s)

    def wait_until_peer_closes(self, error: FrogError, timeout_s: float) -> bool:
        """Fail all waiters with ``error``, and discard input until end of file. Return False on timeout."""
        self._mark_lost("closed", error)
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            with suppress(BlockingIOError, ConnectionResetError):
                if not self._sock.recv(1):
                    return True
        return False

    def close(self, error: FrogError) -> None:
        """Fail all waiters with ``error``, join the background thread and close the socket. Idempotent."""
        self._mark_lost("closed", error)
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._wake()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout=5)
        self._sock.close()
