"""Entry point of the peer process: arguments, configuration, locking, resource limits and signals."""

from __future__ import annotations

import argparse
import errno
import gc
import logging
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from frogzmq.base import files
from frogzmq.base.platform import check_selection, processes, signals, terminal
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.fabric.config import (
    PeerConfig,
    environment,
    load_config,
    state_dir,
    warn_unknown_variables,
)
from frogzmq.fabric.daemon.build import Peer
from frogzmq.fabric.daemon.claim import PeerClaim
from frogzmq.fabric.runtime import directories, last_failure, process, upgrade
from frogzmq.fabric.runtime.control import ControlConnection
from frogzmq.fabric.store import settings as store_settings

log = logging.getLogger(__name__)

CLAIM_TIMEOUT_S = 1.0  # how long to wait for another peer, which may be stopping
HANDOVER_TIMEOUT_S = 20.0
"""Replaces ``CLAIM_TIMEOUT_S`` for a peer that a rank started. The previous peer can take this long to exit
on a busy machine. This timeout is shorter than the rank's own (``client.lifecycle``), so that the rank can
report this peer's error."""
MIN_OPEN_FILES = 48  # an idle peer needs about 30, and ZeroMQ aborts the process if some cannot be opened


def main(argv: Sequence[str] | None = None) -> int:
    """Run a peer from the command line.

    The exit status is 0 after a clean stop, 1 if the peer failed or could not start, and 2 for invalid
    arguments.
    """
    parser = argparse.ArgumentParser(prog="frogzmq peer", description="Run this machine's peer.")
    parser.add_argument("--config", type=Path, help="TOML file with settings (default: FROGZMQ_CONFIG)")
    parser.add_argument("--ephemeral", action="store_true", help="exit after the last rank has disconnected")
    terminal.use_utf8_output()
    args = parser.parse_args(argv)
    try:
        return run(args.config, ephemeral=args.ephemeral)
    except FrogError as error:
        print(f"frogzmq peer: {error}", file=sys.stderr, flush=True)
        return 1


def run(config_path: Path | None = None, *, ephemeral: bool = False, directory: Path | None = None) -> int:
    """Run a peer in this process's main thread until it stops, and return the exit status."""
    check_selection()
    directory = directories.create(*directories.locate_identity(environment(), directory))
    with _recording_failure(directory), files.translate_disk_full_errors(directory):
        config = load_config(config_path)
        _prepare_process(config)
    if not ephemeral:
        _stop_outdated_peer(directory)
    claim = PeerClaim(directory, environment())
    try:
        with files.translate_disk_full_errors(directory):
            claim.acquire(HANDOVER_TIMEOUT_S if ephemeral else CLAIM_TIMEOUT_S)
        with _recording_failure(directory), files.translate_disk_full_errors(directory):
            store_settings.record(claim.state_dir, config)
            failed = _serve(config, claim, ephemeral)
        if not failed:
            last_failure.clear(claim.state_dir)
    finally:
        claim.release()
    return 1 if failed else 0


@contextmanager
def _recording_failure(directory: Path) -> Iterator[None]:
    """Record an error for ``doctor`` and other commands, then let it propagate."""
    try:
        yield
    except Exception as error:
        if getattr(error, "errno", None) == errno.EMFILE:  # an OSError or a ZMQError
            too_low = _open_file_limit_error()
            last_failure.record(state_dir(directory), str(too_low))
            raise too_low from None
        reason = str(error) if isinstance(error, FrogError) else f"internal error: {error!r}"
        last_failure.record(state_dir(directory), reason)
        raise


def _open_file_limit_error() -> ConfigError:
    limit = processes.open_file_limits()[0]
    return ConfigError(
        f"The limit of {limit} open files is too low for a peer. Raise it to 4096 or more with `ulimit -n`, "
        "or with LimitNOFILE= in the systemd unit."
    )


def _prepare_process(config: PeerConfig) -> None:
    logging.basicConfig(
        stream=sys.stderr,
        level=config.log_level.upper(),
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
    )
    logging.captureWarnings(True)
    warn_unknown_variables()
    processes.keep_freed_buffers()
    if 0 <= processes.raise_open_file_limit() < MIN_OPEN_FILES:
        raise _open_file_limit_error()


def _stop_outdated_peer(directory: Path) -> None:
    """Take over from an idle peer of an older release, unless systemd manages it."""
    if not directories.is_listening(directory):
        return
    env = environment()
    with suppress(PeerUnreachable, DeadlineExceeded), ControlConnection(directory, env) as peer:
        if process.systemd_unit_of(peer.pid) is None and upgrade.should_replace(peer, env):
            log.info("Replacing the idle peer of frogzmq %s (pid %d).", peer.welcome.who.version, peer.pid)
            peer.stop_if_idle()


def _serve(config: PeerConfig, claim: PeerClaim, ephemeral: bool) -> bool:
    """Run the peer until it stops, rebuilding it if it requests a restart. Return whether it failed."""
    received: list[str] = []
    while True:
        _stop_on_signals(received.append)
        peer = Peer(config, claim, ephemeral)

        def stop(name: str, peer: Peer = peer) -> None:
            received.append(name)
            peer.loop.stop(name)

        try:
            _tune_interpreter()
            _stop_on_signals(stop)
            for name in received:  # while the peer was being built
                peer.loop.stop(name)
            peer.run()
        finally:
            peer.close()
        log.log(
            logging.ERROR if peer.loop.failed else logging.INFO, "Peer stopped: %s", peer.loop.stop_reason
        )
        if received or not peer.wants_restart:
            return peer.loop.failed


def _stop_on_signals(stop: Callable[[str], None]) -> None:
    """Call ``stop`` with the signal's name on SIGTERM and SIGINT. Ignore SIGHUP (a closed terminal)."""
    for signum in signals.STOP_REQUESTS:
        signal.signal(signum, lambda signum, _: stop(signal.Signals(signum).name))
    for signum in signals.HANGUP:
        signal.signal(signum, signal.SIG_IGN)
    signals.accept_from_other_processes()


def _tune_interpreter() -> None:
    """Tune the garbage collector and the GIL switch interval for the event loop."""
    gc.freeze()  # Objects created at startup live until exit, so the collector can skip them.
    gc.set_threshold(10_000, 50, 50)
    # Worker threads release the GIL at every numpy call. By default they wait up to 5 ms to get it back from
    # the event loop, which is far longer than the half-millisecond reductions that they run.
    sys.setswitchinterval(0.0005)
    gc.enable()
