"""The files of one job: its working directory, shared data, environment and output. These methods block."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from frogzmq.base.files import describe_os_error, disk_of, expand_path
from frogzmq.base.platform import files
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.client import job_metrics
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import GPU_INDICES_VARIABLE, MEMORY_SHARE_VARIABLE, job_files_dir
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import Device, JobSpec
from frogzmq.fleet.local.scripts import names_command
from frogzmq.fleet.remote import accelerators, environments, huggingface
from frogzmq.fleet.remote.accelerators import Inventory
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.snapshots import Snapshot, Tree
from frogzmq.fleet.remote.worker import spare_space
from frogzmq.fleet.remote.worker.build import with_build
from frogzmq.fleet.remote.worker.checkouts import CheckoutCache
from frogzmq.fleet.remote.worker.devices import DeviceCache
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.outputs import Outputs
from frogzmq.fleet.remote.worker.processes import Installation
from frogzmq.fleet.remote.worker.shared_data import SharedData
from frogzmq.fleet.remote.worker.synced import SyncedOutput
from frogzmq.fleet.remote.worker.validation import resolve_inside

T = TypeVar("T")

POLL_INTERVAL_S = 0.02
_PROJECT = "the working directory"


class Resources:
    """What the jobs of a worker share. ``directory`` is the worker's own, and ``env`` its environment.

    ``build`` is the directory with its copy of frogzmq, if it has one.
    """

    def __init__(
        self, directory: Path, runtime_dir: Path, env: Mapping[str, str], build: Path | None = None
    ) -> None:
        self.directory = directory
        self.runtime_dir = runtime_dir
        self.build = build
        self.env = with_build(env, build)
        if path := env.get("FROGZMQ_CONFIG"):  # jobs have another working directory
            self.env["FROGZMQ_CONFIG"] = os.fspath(expand_path(path, env).absolute())
        self.store = Store.of_peer(runtime_dir, env)
        self.checkouts = CheckoutCache(directory / "checkouts", self.store)
        self.environments_dir = directory / "environments"
        self.accelerators = DeviceCache(self.env)

    def evict(self) -> bool:
        """Free space on the worker's disk by evicting what no job uses. Return False if nothing is left."""
        caches: list[Callable[[], bool]] = [
            self.checkouts.shrink,
            partial(environments.shrink, self.environments_dir),
        ]
        if disk_of(self.store.directory).mount == disk_of(self.directory).mount:
            caches.append(self.store.shrink)
        for shrink in caches:
            with suppress(FrogError, OSError):
                if shrink():
                    return True
        return False

    def refresh_peer(self) -> None:
        """Have the peer serve new content at once. Otherwise it denies the first query for it."""
        if is_listening(self.runtime_dir):  # a StoreClient would start one
            with suppress(FrogError), StoreClient(self.runtime_dir, self.env, persistent=True) as client:
                client.refresh()

    def devices(self) -> list[Device] | None:
        """Return the worker's accelerators, or None until they are known. This never blocks."""
        return self.accelerators.devices()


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
        self._root = job_files_dir(directory)
        self._spec = spec
        self._resources = resources
        self._note = note
        self._report = report
        self._inputs = ExitStack()  # holds them until the job has ended
        self._shared_data = [
            SharedData(directory, number, share, resources.checkouts, resources.store)
            for number, share in enumerate(spec.shares)
        ]
        self.outputs = Outputs(self._root, spec, resources.store)
        self.synced = SyncedOutput(directory, spec, resources.store, note)

    def prepare(
        self, launcher: PeerId, *, has_run: bool, devices: Sequence[int] = (), resumes: str = ""
    ) -> Installation:
        """Fetch the files and install the dependencies. After a restart, the working directory is kept.

        ``devices`` are positions in ``Resources.devices()``. Without any, the job gets the whole machine.
        ``resumes`` is the directory's name of an earlier attempt, whose output replaces the shipped one.
        """
        spec = self._spec
        resources = self._resources
        env = {**resources.env, **spec.env, "FROGZMQ_RUNTIME_DIR": os.fspath(resources.runtime_dir)}
        env = with_build(env, resources.build)  # the job may set PYTHONPATH too
        count = None if spec.nproc or devices else resources.accelerators.count(env)
        inventory = resources.accelerators.inventory() if devices else None
        downloader = Downloader(
            resources.store,
            resources.runtime_dir,
            resources.env,
            [launcher, *spec.keepers],
            spec.workers,
            self.cancel,
            self._report,
            self._note,
        )
        if spec.output:
            spare_space.allocate(resources.directory)
        models = self._fetch_files(downloader, has_run, resumes)
        self.has_files = True
        env |= huggingface.prepare_cache(self._directory / "hf", models, env)
        is_command = not spec.module and names_command(self._root, spec.script)
        script = None if spec.module or is_command else self._root / spec.script
        if script is not None and not script.exists():
            raise ConfigError(f"The script {spec.script} is not among the files that were shipped.")
        self._report("Preparing the Python environment.", 0, 0)
        python = environments.prepare(
            self._root,
            script,
            resources.environments_dir,
            env,
            self._note,
            self.cancel,
            local=spec.local_environment,
            data=[name for name in (spec.output, *(share.name for share in spec.shares)) if name],
            holds=self._inputs,
        )
        if is_command:
            environments.require_command(spec.script, python, self._root, spec.local_environment)
        env |= environments.variables(python, self._root, env)
        env |= self.synced.prepare(env)
        self._report("Counting the accelerators.", 0, 0)
        nproc = (spec.nproc or len(devices)) if count is None else self._default_nproc(count, downloader)
        if inventory is not None:
            env = _limit_to_devices(env, self._wait_for(inventory, downloader), devices, nproc)
        return Installation(python, env, nproc)

    def _wait_for(self, future: Future[T], downloader: Downloader) -> T:
        while not future.done():
            self.cancel.wait(POLL_INTERVAL_S)
            downloader.check_canceled()
        return future.result()

    def _default_nproc(self, count: Future[int], downloader: Downloader) -> int:
        try:
            return max(self._wait_for(count, downloader), 1)
        except ConfigError as error:
            self._note(f"{error} Running one process. To run more, launch the job with --nproc-per-node.")
            return 1

    def _fetch_files(self, downloader: Downloader, has_run: bool, resumes: str) -> dict[str, Path]:
        """Fill the working directory, and return the paths of the models by name."""
        spec, cache = self._spec, self._resources.checkouts
        self._inputs.enter_context(cache.reserve([share.digest for share in (*spec.shares, *spec.models)]))
        for digest in spec.digests:  # other workers fetch them from here
            self._inputs.enter_context(self._resources.store.hold(digest))
        if not self._root.exists():
            snapshot = Snapshot(spec.project, spec.project_attributes)
            downloader.use(
                snapshot.digests, _PROJECT, partial(self._write_project, snapshot, downloader, resumes)
            )
        if not self._root.is_dir():
            raise ConfigError("The job's working directory is a file.")
        if (share := spec.shipped_output) and not (self._root / share.name).exists():
            output, target = Snapshot(share.digest, share.attributes), self._root / share.name

            def write() -> None:
                downloader.require(output.content)
                downloader.write(output.content, share.name, target, is_cached=False)
                Tree.read(self._resources.store, output).apply(target)

            downloader.use(output.digests, share.name, write)
        for data in self._shared_data:
            data.take(downloader, self._note, has_run=has_run)
        return {model.name: cache.get(model.digest, model.name, downloader) for model in spec.models}

    def _write_project(self, snapshot: Snapshot, downloader: Downloader, resumes: str) -> None:
        downloader.require(snapshot.content)
        tree = Tree.read(self._resources.store, snapshot)
        incoming = self._directory / "incoming"
        files.remove_tree(incoming)
        downloader.write(snapshot.content, _PROJECT, incoming, is_cached=False)
        if failed := tree.apply(incoming):
            self._note(f"Warning: This system cannot create these links: {join_names(failed)}.")
        if resumes and self._spec.output:
            self._copy_output(self._directory.with_name(resumes), incoming)
        elif self._spec.attempt and self._spec.attempt.number > 1:
            self._note(f"Attempt {self._spec.attempt.number} starts from the shipped files on this machine.")
        files.replace(incoming, self._root)

    def _copy_output(self, earlier: Path, root: Path) -> None:
        """Copy the output of the attempt in ``earlier``. Moving it would lose it if this one cannot start."""
        source = resolve_inside(job_files_dir(earlier), self._spec.output)
        if not source.is_dir():
            return
        self._note(f"{self._spec.output} has the files of the interrupted attempt, so the script can resume.")
        target = resolve_inside(root, self._spec.output)
        files.remove_tree(target)
        shutil.copytree(source, target, symlinks=True, copy_function=_copy_regular_file)
        for pattern in (job_metrics.FILE_NAME, job_metrics.UNSAVED_FILE_NAME):
            for path in earlier.glob(pattern):
                shutil.copy2(path, self._directory)

    def explain_failure(self) -> None:
        """Log a possible cause of the script's failure that its user has not chosen: the offline mode."""
        env = {**self._resources.env, **self._spec.env}
        if self._spec.models and huggingface.OFFLINE_VARIABLE not in env:
            self._note(huggingface.OFFLINE_NOTICE)

    def collect(self, *, has_run: bool) -> str:
        """Release the inputs of a job that has ended. Return a summary of its other files."""
        with self._inputs:
            try:
                if has_run and self.outputs.has_results:
                    self.outputs.copy_linked_files(self._directory / "copies", self._note)
                elif has_run and self._spec.output:
                    self._note(f"The job did not create its output directory, {self._spec.output}.")
            except (ConfigError, OSError) as error:
                cause = f"{describe_os_error(error, self._root)}." if isinstance(error, OSError) else error
                self._note(
                    f"Warning: The results may be incomplete, because their links were not copied: {cause}"
                )
            finally:
                for data in self._shared_data:
                    data.return_to_cache()
            return self.outputs.summarize_others() if has_run and self._root.is_dir() else ""

    def delete_other_files(self) -> None:
        """Delete the directories in the job's directory, except for the results."""
        self.outputs.delete_others()
        for path in list(self._directory.glob("*")):
            if path.is_dir() and path != self._root:
                files.remove_tree(path)

    def delete_files(self) -> None:
        """Delete everything but the job's record."""
        self.synced.release()
        with suppress(OSError):  # so that a crash cannot leave a part of the results to be fetched
            files.replace(self._root, self._directory / "deleted")
        for path in list(self._directory.glob("*")):
            if path.suffix != ".json":
                files.remove_tree(path)


def _copy_regular_file(source: str, target: str) -> None:
    """Copy a file, unless it is a socket or a pipe that a killed process has left."""
    if os.path.isfile(source):
        shutil.copy2(source, target)


def _limit_to_devices(
    env: Mapping[str, str], inventory: Inventory, devices: Sequence[int], nproc: int
) -> dict[str, str]:
    """Return the environment of a job that gets ``devices``, and the same fraction of the cores and RAM."""
    mask = accelerators.mask(inventory, devices, env)
    mask[GPU_INDICES_VARIABLE] = ",".join(map(str, devices))
    threads = usable_cpu_count() * len(devices) // (len(inventory.devices) * nproc)
    share = f"{len(devices) / len(inventory.devices):.2%}"
    return {"OMP_NUM_THREADS": str(max(threads, 1)), MEMORY_SHARE_VARIABLE: share, **env, **mask}
