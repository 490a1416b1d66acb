"""The files of one job: its working directory, shared data, environment and output. These methods block."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path

from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import expand_path
from frogzmq.remote import accelerators, environments, huggingface
from frogzmq.remote.worker.checkouts import CheckoutCache, Downloader, remove_if_incomplete
from frogzmq.remote.worker.processes import Installation, working_dir
from frogzmq.remote.worker.records import JobRecord, remove_tree
from frogzmq.remote.worker.validation import resolve_inside
from frogzmq.store.checkout import checkout
from frogzmq.store.disk import Store
from frogzmq.store.importing import add_path
from frogzmq.types import PeerId
from frogzmq.wire.launch import JobSpec, Share

POLL_INTERVAL_S = 0.02
_DEVICE_VARIABLES = ("VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "ONEAPI_DEVICE_SELECTOR")  # suffixes


class Resources:
    """What the jobs of a worker share. ``directory`` is the worker's own, and ``env`` its environment."""

    def __init__(self, directory: Path, runtime_dir: Path, env: Mapping[str, str]) -> None:
        self.runtime_dir = runtime_dir
        self.env = dict(env)
        if path := env.get("FROGZMQ_CONFIG"):  # jobs have another working directory
            self.env["FROGZMQ_CONFIG"] = os.fspath(expand_path(path, env).absolute())
        self.store = Store.of_peer(runtime_dir, env)
        self.checkouts = CheckoutCache(directory / "checkouts", self.store)
        self.environments_dir = directory / "environments"
        self._counts: dict[frozenset[tuple[str, str]], Future[int]] = {}

    def count_accelerators(self, env: Mapping[str, str]) -> Future[int]:
        """Count in the background. A successful count is cached, because counting has to import torch."""
        selection = frozenset(item for item in env.items() if item[0].endswith(_DEVICE_VARIABLES))
        cached = self._counts.get(selection)
        if cached is not None and not (cached.done() and cached.exception()):
            return cached
        future = self._counts[selection] = Future()

        def count() -> None:
            try:
                future.set_result(accelerators.count({**self.env, **dict(selection)}))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=count, daemon=True).start()
        return future


class Workspace:
    """A job's directory. ``note`` adds a line to its log, and ``report`` sets its progress."""

    def __init__(
        self,
        directory: Path,
        spec: JobSpec,
        resources: Resources,
        note: Callable[[str], None],
        report: Callable[[str, int, int], None],
    ) -> None:
        self.cancel = threading.Event()
        self.has_files = False
        self._directory = directory
        self._root = working_dir(directory)
        self._spec = spec
        self._resources = resources
        self._note = note
        self._report = report
        self._inputs = ExitStack()  # holds them until the job has ended
        self._output = ExitStack()  # holds it until the job is pruned

    def prepare(self, launcher: PeerId) -> Installation:
        """Fetch the files and install the dependencies. After a restart, the working directory is kept."""
        spec = self._spec
        resources = self._resources
        env = {**resources.env, **spec.env, "FROGZMQ_RUNTIME_DIR": os.fspath(resources.runtime_dir)}
        count = None if spec.nproc else resources.count_accelerators(env)
        downloader = Downloader(
            resources.store,
            resources.runtime_dir,
            resources.env,
            launcher,
            self.cancel,
            self._report,
            self._note,
        )
        digests = [share.digest for share in (*spec.shares, *spec.models)]
        self._inputs.enter_context(resources.checkouts.reserve(digests))
        for digest in (spec.project, *digests):  # other workers fetch them from here
            self._inputs.enter_context(resources.store.hold(digest))
        if not self._root.exists():
            downloader.fetch_and_checkout(spec.project, "the working directory", self._root, writable=True)
        if not self._root.is_dir():
            raise ConfigError("The job's working directory is a file.")
        for share in spec.shares:
            self._link(share, resources.checkouts.get(share.digest, share.name, downloader))
        models = {
            each.name: resources.checkouts.get(each.digest, each.name, downloader) for each in spec.models
        }
        self.has_files = True
        env |= huggingface.prepare_cache(self._directory / "huggingface", models, env)
        if models and huggingface.OFFLINE_VARIABLE not in {**resources.env, **spec.env}:
            self._note(huggingface.OFFLINE_NOTICE)
        script = None if spec.module else self._root / spec.script
        if script is not None and not script.exists():
            raise ConfigError(f"The script {spec.script} is not among the files that were shipped.")
        self._report("Preparing the Python environment.", 0, 0)
        python = environments.prepare(
            self._root, script, resources.environments_dir, env, self._note, self.cancel
        )
        self._inputs.enter_context(environments.hold(python))
        env |= environments.variables(python, self._root, env)
        self._report("Counting the accelerators.", 0, 0)
        while count is not None and not count.done():
            self.cancel.wait(POLL_INTERVAL_S)
            downloader.check_canceled()
        return Installation(python, env, spec.nproc if count is None else self._default_nproc(count))

    def _default_nproc(self, count: Future[int]) -> int:
        try:
            return max(count.result(), 1)
        except ConfigError as error:
            self._note(f"{error} Running one process. To run more, launch the job with --nproc-per-node.")
            return 1

    def _link(self, share: Share, target: Path) -> None:
        parent, _, name = share.name.rpartition("/")
        path = resolve_inside(self._root, parent) / name
        is_copy = self._directory / f"copied-{share.digest}"
        if path.is_symlink():
            path.unlink()
        elif path.is_dir() and not any(path.iterdir()):
            path.rmdir()
        elif path.exists():
            if is_copy.exists():
                return
            raise ConfigError(
                f"{share.name} is shared, but it is also part of the shipped working directory."
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            path.symlink_to(target, target.is_dir())
        except OSError:  # on Windows, links need a privilege
            is_copy.touch()
            checkout(self._resources.store, share.digest, path)

    def collect(self, has_run: bool) -> str:
        """Release the inputs, and add the output directory to the store. Return its digest, if it exists."""
        self._inputs.close()
        spec = self._spec
        if not spec.output or not has_run:
            return ""
        path = resolve_inside(self._root, spec.output)
        if not path.exists():
            self._note(f"The job did not create its output directory, {spec.output}.")
            return ""
        try:
            manifest = add_path(
                self._resources.store,
                path,
                name=f"output of {spec.full_name}",
                progress=lambda done, total: self._report("Collecting the output.", done, total),
                warn=self._note,
            )
        except FrogError as error:
            raise ConfigError(
                f"The job's output cannot be sent back. Copy it from {path} on this worker. Cause: {error}"
            ) from error
        self.keep_output(manifest.digest)
        return manifest.digest

    def keep_output(self, digest: str) -> None:
        with suppress(FrogError):  # the worker must start even if the disk is full
            self._output.enter_context(self._resources.store.hold(digest))

    def remove(self, output_digest: str) -> None:
        """Delete the job's directory."""
        self._output.close()
        JobRecord.delete(self._directory)  # first, so that a partly deleted job is not loaded
        remove_tree(self._directory)
        if output_digest:
            remove_if_incomplete(self._resources.store, output_digest)
