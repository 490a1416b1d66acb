"""What a launcher tells its processes about their launch, and the journal in which they report back.

Each process that a launcher starts has a journal, which its children share. A line is added whenever one of
their training runs begins or ends. The local launcher and the worker read the journals.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from frogzmq.base.platform.shell import shell_command
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import LAUNCH_VARIABLE, environment
from frogzmq.fabric.wire.runs import Refusal, RunChoice, TrainingReport

_JOURNAL_NAME = "trainings-{}.jsonl"


class LaunchInfo(BaseModel):
    """The launch that a process belongs to. Without a launcher, most fields are empty."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    id: str = ""  #: The same after restarts and retries.
    job: str = ""  #: The value of ``--job``, without ``--on``.
    choice: RunChoice = RunChoice.DEFAULT
    shares: dict[str, str] = {}  #: The entries of a recipe for the data of ``--share``.
    command: str = ""  #: A digest of the launcher's program and its arguments.
    team_command: str = ""  #: With ``--team``, the ``command`` of its ``Hooks``.
    seed: int | None = None  #: As in a ``CheckpointRecord``.
    directory: str = ""  #: The launcher's working directory.
    output: str = ""  #: On a worker, the directory of ``--output``.
    record: str = ""  #: Without ``--on``, the directory of the launcher's ``RunRecord``.
    journal: str = ""  #: The path of this process's journal.
    number: int = 1  #: That of the training run that is about to begin. The process counts them.

    @classmethod
    def inherited(cls) -> LaunchInfo | None:
        """Return what this process's launcher has passed, if there is one."""
        text = environment().get(LAUNCH_VARIABLE)
        try:
            return cls.model_validate_json(text) if text else None
        except ValidationError:
            raise ConfigError(f"{LAUNCH_VARIABLE} is invalid. Only `frogzmq run` should set it.") from None

    def includes(self, launch_id: str) -> bool:
        """Return whether that ID is this launch's, or has the form ``ID+PART`` of one of its commands."""
        return bool(self.id) and self.id in (launch_id, launch_id.partition("+")[0])

    @property
    def training_id(self) -> str:
        """The name of this training run on all of the launch's machines, or an empty string."""
        return f"{self.id}/{self.number}" if self.id else ""


class JournalEntry(BaseModel):
    """A line of a journal."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    report: TrainingReport
    is_leader: bool = False  #: Whether this process led when the loop ended.
    checkpoint: str = ""  #: The checkpoint's directory, if there is one.
    run_id: str = ""  #: As in a ``Position``.
    is_unsaved: bool = False  #: Whether its last checkpoint could not be written.


_JOURNAL = StoredFormat(JournalEntry, "journal of training runs")


def journal_path(directory: Path, local_rank: int) -> Path:
    return directory / _JOURNAL_NAME.format(local_rank)


def append_to_journal(path: Path, entry: JournalEntry) -> None:
    """Add a line. If the disk is full, the other machines' reports still name the leader."""
    with suppress(OSError), path.open("ab") as file:
        file.write(f"\n{entry.model_dump_json()}".encode())


def read_journal(path: Path) -> list[JournalEntry]:
    """Return the latest entry of each training run, in order."""
    entries = {}
    with suppress(OSError):
        for entry in _JOURNAL.parse_lines(path.read_bytes().splitlines(), path):
            entries[entry.report.number] = entry
    return list(entries.values())


def read_journals(directory: Path) -> list[JournalEntry]:
    return [entry for path in directory.glob(_JOURNAL_NAME.format("*")) for entry in read_journal(path)]


def read_report(directory: Path) -> TrainingReport | None:
    """Return the report of all the processes whose journals are in ``directory``."""
    return combine_reports(entry.report for entry in read_journals(directory))


def combine_reports(reports: Iterable[TrainingReport]) -> TrainingReport | None:
    """Return the furthest report, or None if there is none."""
    return max(reports, key=lambda report: (report.progress, report.step), default=None)


def explain_refusal(refusal: Refusal, arguments: Sequence[str]) -> str:
    """Return the reason, and the commands to use instead of ``frogzmq`` with these ``arguments``."""
    if "run" not in arguments:  # another command is following the job
        return refusal.explain("repeat `frogzmq run` with --resume", "repeat it with --new")
    end = arguments.index("run") + 1
    to_resume, to_start_over = (
        shell_command(["frogzmq", *arguments[:end], option, *arguments[end:]])
        for option in ("--resume", "--new")
    )
    return refusal.explain(to_resume, to_start_over)
