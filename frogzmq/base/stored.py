"""The reader and the writer of the JSON files that frogzmq stores.

Each format is declared once, beside its model. A file that cannot be read is never treated as missing without
a report: ``read`` raises, so that nothing overwrites the file, and ``read_or_report`` logs a warning.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Generic, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import from_json

from frogzmq.base.files import MAX_QUOTED_CHARS, decode, describe_os_error, write_atomic
from frogzmq.errors import ConfigError

logger = logging.getLogger(__name__)

ModelT = TypeVar("ModelT", bound=BaseModel)
Step = Callable[[dict[str, Any]], dict[str, Any]]

MAX_STORED_BYTES = 1 << 30  # records of results grow with the number of files


class UnreadableFile(ConfigError):
    """A stored file is damaged or inaccessible, or a newer release has written it."""


@dataclass(frozen=True)
class StoredFormat(Generic[ModelT]):
    """The declaration of one kind of stored file. Its version is its key ``format``, or 1 without that key.

    Attributes:
        description: What messages and the documentation's table of formats call the file.
        steps: For each earlier version that ``model`` does not accept, the function that turns its document
            into that of the next version.
        remedy: What the user can do about a damaged file, as a sentence.
        is_private: Whether only this user may access the file.
        uses_python_json: Whether it can hold undecodable file names or infinite numbers, which only Python's
            own ``json`` preserves. ``model`` must then accept lists and strings for its fields.
        indent: As for ``json.dumps``, for a file that people read.
    """

    model: type[ModelT]
    description: str
    version: int = 1
    steps: Mapping[int, Step] = field(default_factory=dict, hash=False)
    remedy: str = "Repair it, or move it away to continue without it."
    is_private: bool = True
    uses_python_json: bool = False
    indent: int | None = None

    def read(self, path: Path) -> ModelT | None:
        """Return the file's content, or None if it does not exist. Raises ``UnreadableFile``."""
        try:
            if path.stat().st_size > MAX_STORED_BYTES:
                raise self._unreadable(path, f"it is larger than the limit of {MAX_STORED_BYTES >> 20} MiB")
            data = path.read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            cause = describe_os_error(error, path)
            raise UnreadableFile(f"Cannot read the {self.description} from {path}: {cause}.") from None
        return self.parse(data, path)

    def read_or_report(self, path: Path) -> ModelT | None:
        """Like ``read``, but log why a file is unreadable and return None. Only a cache may replace it."""
        try:
            return self.read(path)
        except UnreadableFile as error:
            report(str(error))
            return None

    def parse(self, data: bytes, source: Path | str) -> ModelT:
        """Migrate and validate the content of ``source``. Raises ``UnreadableFile``."""
        try:
            text = decode(data)
            with suppress(ValidationError):  # most files are current, and need only this pass
                return self._validate(text)
            return self._validate(self._migrate(text, source))
        except ValidationError as error:
            raise self._unreadable(source, _first_problem(error)) from None
        except (ValueError, RecursionError, LookupError, TypeError) as error:  # a step can raise the last two
            raise self._unreadable(source, str(error)[:MAX_QUOTED_CHARS]) from None

    def parse_lines(self, lines: Iterable[bytes], source: Path) -> Iterator[ModelT]:
        """Parse a file with a record on each line. A line that is not completely written is no record."""
        for line in lines:
            try:
                from_json(line)
            except ValueError:
                continue
            try:
                yield self.parse(line, source)
            except UnreadableFile as error:
                report(str(error))

    def write(self, path: Path, content: ModelT) -> None:
        """Replace the file atomically. Raises ``ConfigError``."""
        if self.uses_python_json:
            text = json.dumps(content.model_dump(), indent=self.indent, default=os.fspath)
        else:
            text = content.model_dump_json(indent=self.indent)
        write_atomic(path, text + "\n", self.description, private=self.is_private)

    def _validate(self, text: str) -> ModelT:
        if self.uses_python_json:
            return self.model.model_validate(json.loads(text))
        return self.model.model_validate_json(text)

    def _migrate(self, text: str, source: Path | str) -> str:
        document = json.loads(text)
        version = document.get("format", 1) if isinstance(document, dict) else 1
        if version > self.version:
            raise UnreadableFile(
                f"Cannot read the {self.description} from {source}: a newer release of frogzmq has written "
                f"it in format {version}. Install that release."
            )
        while version in self.steps:
            document = self.steps[version](document) | {"format": version + 1}
            version += 1
        return json.dumps(document)

    def _unreadable(self, source: Path | str, problem: str) -> UnreadableFile:
        return UnreadableFile(
            f"{source} is not a valid {self.description}: {problem}. It is damaged, or a newer release of "
            f"frogzmq has written it. {self.remedy}"
        )


def _first_problem(error: ValidationError) -> str:
    """Name the field, but not its value, which may be a secret."""
    detail = error.errors(include_input=False)[0]
    key = ".".join(map(str, detail["loc"]))[:MAX_QUOTED_CHARS]
    return f"{key!r}: {detail['msg']}" if key else detail["msg"]


@lru_cache(maxsize=1024)
def report(problem: str) -> None:
    """Log a problem only once, because monitors read the same files again and again."""
    logger.warning("%s", problem)
