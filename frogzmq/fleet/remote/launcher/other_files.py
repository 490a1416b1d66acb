"""Stores what a job wrote outside its output. It only creates files, or replaces those of a job."""

from __future__ import annotations

import os
import posixpath
import stat
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.fabric.wire.launch import JobStatus
from frogzmq.fleet.remote.launcher.differences import Comparison, Staged
from frogzmq.fleet.remote.launcher.history import launch_id
from frogzmq.fleet.remote.launcher.incoming import Incoming
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.live import plan_live
from frogzmq.fleet.remote.launcher.merging import Choice, LocalFile, Merge, Version, is_manifest, plan_merge
from frogzmq.fleet.remote.launcher.protected import Protection
from frogzmq.fleet.remote.launcher.records import DeliveryRecord, LaunchRecord, Records, ReturnedFile
from frogzmq.fleet.remote.launcher.results import Delivery, snapshot_of
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.project import is_own_directory


def has_returned(records: Records, directory: Path, job: Job) -> bool:
    """Return whether ``directory`` has received all the other files of a job that has ended."""
    record = records.delivery(directory / job.job_id, "others")
    is_complete = bool(record.digests) and len(record.digests) == len(record.sources) and not record.missing
    return is_complete and record.attempt == (job.id if job.is_attempt else "")


class OtherFilesDelivery(Delivery):
    """Brings a job's other files into a directory, which is usually the one that it was launched from."""

    KIND = "others"
    WHAT = "other files"
    OPTION = "--other-files"

    def _read_launch(self) -> LaunchRecord | None:
        return None  # the project's files were shipped too, but a job may not replace them

    def _record_key(self) -> Path:
        return self._path / self._job.job_id  # each job has its own record, so that none displaces another

    def _has_files(self, status: JobStatus) -> bool:
        return bool(status.other_files)

    def _prepare(self, previous: DeliveryRecord) -> None:
        pass  # the machines send only the files that the job has written

    def _merge(
        self,
        versions: Mapping[str, Version],
        incoming: Incoming,
        previous: DeliveryRecord,
        record: DeliveryRecord,
    ) -> None:
        destination, current = self._destination, list(versions.values())
        returned = self._records.returned(self._path)
        replaceable = {path: file.file for path, file in returned.items() if self._may_replace(file)}
        local = destination.read(current, replaceable)
        written = {path for version in current for path in version.files}
        if self._is_live:
            merge = plan_live(current, {}, local, incoming.staged, self._unfinished, self._path)
        else:
            merge = plan_merge(current, {}, local)
        if record.missing and not self._is_live:
            _hold_back_parts(merge, returned, written)
        protection = self._protection(returned)
        refused = _protect(merge, incoming.staged, protection) if protection else {}
        merge.deletions = [] if self._is_live else _outdated_manifests(merge, local, written, self._path)
        comparison = Comparison(current, {}, merge.differing, incoming.staged)
        incoming.select(snapshot_of(key).content for key in versions)
        new = {path: item for path, item in incoming.directories.items() if not (self._path / path).exists()}
        try:
            destination.keep_replaced(Merge(deletions=merge.deletions), record.job, merge.deletions)
            self._keep_unseen(merge, returned)
            changes = destination.apply(merge, incoming.staged, new, ())
            names = {"".join(path.partition("/")[:2]) for _, path, _ in {*merge.writes} - {*merge.conflicts}}
            if names:
                where = "the working directory" if self._name == "." else self._name
                self._report(f"Stored the other files in {where}: {changes} ({join_names(sorted(names))}).")
            self._set_aside(merge, incoming.staged, comparison, "would replace your files or another job's")
            if merge.held_back:
                self._report(
                    "warning: A machine's files are missing, so new versions that may be only a part of a "
                    f"checkpoint are in {self._aside}: {join_names(path for _, path, _ in merge.held_back)}."
                )
            if refused:
                destination.set_aside(refused, incoming.staged, self._job.full_name)
                reasons = join_names(f"{choice.path} ({reason})" for choice, reason in refused.items())
                self._report(
                    f"A job may not store these in the project, so they are in {self._aside}: {reasons}."
                )
            record.digests = self._complete(versions)
        finally:  # after an interruption, the files that were written must not count as the user's
            record.files = {path: file for path, file in destination.delivered.items() if path in written}
            info = self._job.info
            place = (info.sweep.id, info.sweep.line) if info.sweep else ("", 0)
            for path, file in record.files.items():
                returned[path] = ReturnedFile(file, info.full_name, info.created_at, time.time(), *place)
            self._records.save_returned(self._path, returned)
            self._records.save_delivery(self._record_key(), record, self.KIND)

    def _keep_unseen(self, merge: Merge, returned: Mapping[str, ReturnedFile]) -> None:
        """Copy the earlier jobs' files that are replaced although this job was not sent them."""
        info = self._job.info
        project = self._records.project(launch_id(info))
        ignored = tuple(f"{path}/" for path in project.ignored) if project else ""
        unseen = defaultdict(list)
        for _, path, _ in merge.writes:
            file = returned.get(path) if path in self._destination.local else None
            if file is None or file.job == info.full_name:
                continue
            if file.stored_at > info.created_at or f"{path}/".startswith(ignored):
                unseen[file.job].append(path)
        for job, paths in unseen.items():
            where = self._destination.keep(paths, job)
            self._report(
                f"warning: This job replaces files of job {job} that it was not sent, because they are "
                f"ignored or arrived later: {join_names(paths)}. A copy is in {where}."
            )

    def _may_replace(self, returned: ReturnedFile) -> bool:
        """Return False for the file of a newer job, or of another line of the same sweep."""
        info = self._job.info
        is_other_line = info.sweep and returned.sweep == info.sweep.id and returned.line != info.sweep.line
        return not is_other_line and returned.created_at <= info.created_at

    def _protection(self, returned: Mapping[str, ReturnedFile]) -> Protection | None:
        """Return None for a directory that is no project: one that has nothing but returned files."""
        project = self._records.project(launch_id(self._job.info))
        root = self._records.root(self._path)
        names = {name for name in os.listdir(self._path) if not is_own_directory(name)}
        was_launched_from = root is not None or (project and Path(project.root).resolve() == self._path)
        if not was_launched_from and names <= {path.partition("/")[0] for path in returned}:
            return None
        apart = [path for path in (root.shipped_apart if root else ()) if os.path.lexists(self._path / path)]
        apart += [*(project.shipped_apart if project else ()), self._job.info.output]
        return Protection(self._path, apart, self._records.result_directories())


def _outdated_manifests(
    merge: Merge, local: Mapping[str, LocalFile], written: set[str], root: Path
) -> list[str]:
    """Find the earlier jobs' manifests beside a Team's new ones. The next launch would resume the highest."""
    directories = {posixpath.dirname(path) for _, path, _ in merge.writes if is_manifest(path)}
    checkpoints = {directory for directory in directories if (root / directory / "chunks").is_dir()}
    manifests = [path for path, file in local.items() if is_manifest(path) and file.is_replaceable]
    return [path for path in manifests if path not in written and posixpath.dirname(path) in checkpoints]


def _hold_back_parts(merge: Merge, returned: Mapping[str, ReturnedFile], written: set[str]) -> None:
    """Replace the files that a job returned to one directory only together, because they may be shards."""

    def group(path: str) -> tuple[str, float]:
        return posixpath.dirname(path), returned[path].created_at

    lacking = {group(path) for path in returned.keys() - written}
    held = {choice for choice in merge.writes if choice.path in returned and group(choice.path) in lacking}
    merge.held_back = sorted(held)
    merge.writes = [choice for choice in merge.writes if choice not in held]


def _protect(merge: Merge, staged: Staged, protection: Protection) -> dict[Choice, str]:
    """Take the writes that are not allowed out of ``merge``, and return them with the reasons."""
    refused = {}
    for choice in merge.writes:
        content = staged[choice.path, choice.digest]
        if reason := protection.explain(choice.path, content):
            refused[choice] = reason
        elif (mode := stat.S_IMODE(content.stat().st_mode)) & 0o111:
            with suppress(OSError):  # some file systems have no permissions
                content.chmod(mode & ~0o111)
    merge.writes = [choice for choice in merge.writes if choice not in refused]
    return refused
