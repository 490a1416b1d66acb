"""The command line of the peer process: configuration, lock, limits, signals, exit status."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from frogzmq import files
from frogzmq.config import SOCKET_NAME, PeerConfig, load_config, runtime_dir, warn_unknown_variables
from frogzmq.daemon.build import Peer
from frogzmq.daemon.transport.sockets import keep_freed_buffers, raise_limit
from frogzmq.errors import DuplicateIdentity, FrogError

log = logging.getLogger("frogzmq.peer")

PATIENCE_S = 1.0  # of a peer that finds another one: that may just be stopping
HANDOVER_S = 20.0
"""... where a rank has started it: the last one does not listen any more, and takes its time to end on a busy
machine. Less than the rank's own patience (``client.lifecycle``), which quotes what this one says."""


class PeerLock:
    """One living peer per runtime directory: held as long as the process lives, whatever ends it.

    ``DuplicateIdentity`` where another one holds it for over ``PATIENCE_S``, or ``patience_s`` if it is
    stopping and does not listen any more.
    """

    def __init__(self, directory: Path, patience_s: float) -> None:
        self._fd = os.open(directory / "peer.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        until = time.monotonic() + patience_s
        while not files.lock(self._fd, PATIENCE_S):
            if time.monotonic() >= until or _listens(directory):
                holder = os.pread(self._fd, 32, 0).decode(errors="replace").strip() or "unknown"
                os.close(self._fd)
                raise DuplicateIdentity(
                    f"a peer runs already in {directory}: process {holder}; stop it, or set "
                    "FROGZMQ_RUNTIME_DIR to another folder for a second one"
                )
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        """Let another peer start; the file stays, so that no two lock different ones."""
        os.ftruncate(self._fd, 0)
        os.close(self._fd)


def _listens(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.setblocking(False)
        try:
            sock.connect(os.fspath(directory / SOCKET_NAME))
        except OSError as error:
            return isinstance(error, BlockingIOError)  # many wait there
    return True


def main(argv: Sequence[str] | None = None) -> int:
    """Run a peer; 0 after a clean stop, 1 where it could not start or failed, 2 for wrong arguments."""
    parser = argparse.ArgumentParser(prog="frogzmq peer", description="Run this machine's peer.")
    parser.add_argument("--config", type=Path, help="TOML file with settings (default: FROGZMQ_CONFIG)")
    parser.add_argument("--ephemeral", action="store_true", help="end when the last rank has gone")
    args = parser.parse_args(argv)
    try:
        return run(args.config, ephemeral=args.ephemeral)
    except FrogError as error:
        print(f"frogzmq peer: {error}", file=sys.stderr, flush=True)
        return 1


def run(config_path: Path | None = None, *, ephemeral: bool = False, directory: Path | None = None) -> int:
    """Start a peer in this process's main thread and serve until it is stopped."""
    config = load_config(config_path)
    directory = runtime_dir(explicit=directory)
    with files.naming_full_disks(directory):
        return _serve(config, directory, ephemeral)


def _serve(config: PeerConfig, directory: Path, ephemeral: bool) -> int:
    logging.basicConfig(
        stream=sys.stderr, level=config.log_level.upper(),
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
    )  # fmt: skip
    logging.captureWarnings(True)
    warn_unknown_variables()
    keep_freed_buffers()
    raise_limit()
    lock = PeerLock(directory, HANDOVER_S if ephemeral else PATIENCE_S)
    try:
        early: list[str] = []  # signals while it is being built
        _stop_on_signals(early.append)
        peer = Peer(config, directory, ephemeral)
        try:
            _tune()
            _stop_on_signals(peer.loop.stop)
            for name in early:
                peer.loop.stop(name)
            peer.run()
        finally:
            peer.close()
    finally:
        lock.release()
    log.log(logging.ERROR if peer.loop.failed else logging.INFO, "stopped: %s", peer.loop.why)
    return 1 if peer.loop.failed else 0


def _stop_on_signals(stop: Callable[[str], None]) -> None:
    """SIGTERM and SIGINT stop the peer; a terminal that goes away does not."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: stop(signal.Signals(number).name))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def _tune() -> None:
    gc.freeze()  # what was made at the start lives for ever: the collector never looks at it
    gc.set_threshold(10_000, 50, 50)
    # Worker threads give the interpreter lock away at every numpy call; the default has them wait up to 5 ms
    # to get it back from the loop, which costs a pipeline of half-millisecond reductions more than they take.
    sys.setswitchinterval(0.0005)
    gc.enable()
