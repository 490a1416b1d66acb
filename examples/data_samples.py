"""Converts rows into samples for ``finetune_lora.py``: pieces of text, chats, or prompts with answers."""

from __future__ import annotations

import ast
import json
import math
import re
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from data_files import BLOCK_SIZE, DataError, column_name
from datasets import Features, Json, List, Value
from jinja2 import TemplateError

Sample = dict[str, Any]
Message = dict[str, Any]

_SPEAKERS = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant"}
_CHAT_ROLES = ("system", "developer", "user", "assistant", "tool")
_SERIALIZED_CHAT = re.compile(r"""\s*(\{\s*["']\w+["']:\s*)?\[\s*\{\s*["'](role|content|from|value)["']""")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_COLUMNS_ADVICE = (
    "Choose them with --columns text=NAME, --columns messages=NAME or --columns prompt=NAME,completion=NAME."
)


class RowError(Exception):
    """A row is broken. The caller adds its location to the message."""


@dataclass
class Layout:
    """The columns that samples are made from, by their role, such as ``{"prompt": "instruction"}``."""

    name: str
    columns: dict[str, str]

    def values(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return the values of a row by role. Optional columns that it lacks are None."""
        for column in self.columns.values():
            if column not in row:
                raise RowError(f"This row has no {column!r}. Its columns are {_list_columns(row)}.")
        optional = {role: row.get(role) for role in ("system", "tools") if role not in self.columns.values()}
        if self.name == "Alpaca":
            optional["input"] = row.get("input")
        return optional | {role: row[column] for role, column in self.columns.items()}


# In order of precedence, because many datasets have their other columns again as formatted text.
USUAL_LAYOUTS = [
    Layout("chats", {"messages": "messages"}),
    Layout("ShareGPT", {"messages": "conversations"}),
    Layout("prompts and completions", {"prompt": "prompt", "completion": "completion"}),
    Layout("Alpaca", {"prompt": "instruction", "completion": "output"}),
    Layout("text", {"text": "text"}),
]


def parse_layout(option: str) -> Layout:
    """Return the layout that ``--columns`` describes."""
    pairs = [part.partition("=") for part in option.split(",")]
    columns = {role.strip(): column_name(name) for role, _, name in pairs}
    roles = set(columns) - {"system"}
    allowed = ({"text"}, {"messages"}, {"prompt", "completion"}, {"prompt", "input", "completion"})
    if roles not in allowed or not all(columns.values()):
        raise DataError(f"--columns {option} does not name the columns of a sample. {_COLUMNS_ADVICE}")
    return Layout(option, columns)


def match_layout(layouts: list[Layout], columns: Collection[str]) -> Layout | None:
    """Return the first layout whose columns all exist."""
    return next((layout for layout in layouts if set(layout.columns.values()) <= set(columns)), None)


def unknown_columns_error(location: str, columns: Collection[str]) -> DataError:
    return DataError(
        f"{location}: Cannot find the columns to train on among {_list_columns(columns)}. {_COLUMNS_ADVICE}"
    )


def _list_columns(columns: Collection[str]) -> str:
    return ", ".join(repr(name[:40]) for name in columns) or "none"


def _text(value: Any, role: str) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if not isinstance(value, str | int | float | Decimal):
        raise RowError(f"The {role} must be text, but it is {str(value)[:60]}.")
    if _SURROGATE.search(text := str(value)):
        raise RowError(f"The {role} has half of a character, such as \\ud83d from a cut emoji. Remove it.")
    return text


def _parse_list(value: Any, role: str) -> list[Any]:
    """Return a list, which a CSV cell holds as JSON or, if pandas wrote it, in Python's notation."""
    if isinstance(value, str) and value.strip():
        try:
            value = json.loads(value)
        except ValueError as error:
            try:
                value = ast.literal_eval(value.strip())
            except (SyntaxError, ValueError, TypeError):
                raise RowError(f"The {role} must be a list in JSON ({error}).") from None
    elif isinstance(value, str) or value is None:
        return []
    if not isinstance(value, list):
        raise RowError(f"The {role} must be a list, not {str(value)[:60]}.")
    return value


def _plain_json(value: Any) -> Any:
    """Replace the decimals and timestamps that readers produce with types that JSON has."""
    text = json.dumps(value, default=lambda item: float(item) if isinstance(item, Decimal) else str(item))
    return json.loads(text)


def _message(turn: Any) -> Message:
    """Convert a turn in OpenAI's or ShareGPT's form."""
    fields = {}
    if isinstance(turn, dict):
        fields = {column_name(key): value for key, value in turn.items() if value is not None}
    if not fields.keys() & {"role", "from"} or not fields.keys() & {"content", "value", "tool_calls"}:
        raise RowError(f"Each message needs a role and content, unlike {str(turn)[:60]}.")
    speaker = column_name(str(fields.pop("role", None) or fields.pop("from", None)))
    role = _SPEAKERS.get(speaker, speaker)
    if role not in _CHAT_ROLES:
        raise RowError(f"The role {speaker!r} is unknown. Use one of {', '.join(_CHAT_ROLES)}.")
    content = fields.pop("content", fields.pop("value", ""))
    if isinstance(content, list) and all(isinstance(part, dict) and part.get("text") for part in content):
        content = "".join(str(part["text"]) for part in content)
    return {"role": role, "content": _text(content, "content of a message"), **_plain_json(fields)}


def _with_system_turn(messages: list[Message], values: dict[str, Any]) -> list[Message]:
    system = _text(values.get("system"), "system prompt")
    if system.strip() and not any(message["role"] == "system" for message in messages):
        return [{"role": "system", "content": system}, *messages]
    return messages


def _has_content(messages: list[Message], role: str) -> bool:
    turns = [message for message in messages if message["role"] == role]
    return any(turn["content"].strip() or turn.get("tool_calls") for turn in turns)


def _prompt_text(values: dict[str, Any]) -> str:
    parts = [_text(values.get(role), role) for role in ("prompt", "input")]
    return "\n\n".join(part for part in parts if part.strip())


class Converter(ABC):
    """Makes one kind of sample. A row whose text or answer is empty makes none."""

    features: Features
    default_max_length = 1024
    min_samples_to_evaluate = 500  # in a smaller file, each chat may be the only one that teaches a fact

    def __init__(self, tokenizer: Any, max_length: int | None) -> None:
        self.tokenizer = tokenizer
        self.max_length = max_length or self.default_max_length

    @abstractmethod
    def convert(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        """Yield the samples of a row, each with its number of tokens before truncation."""

    def prompt_length(self, sample: Sample) -> int:
        """Return the number of tokens at the start of a sample that the loss ignores."""
        return 0

    @abstractmethod
    def example_prompt(self, sample: Sample) -> str | list[Message]:
        """Return the start of a sample, for the model to continue."""

    def _text_length(self, text: str) -> int:
        """Count tokens as TRL does, which appends the end-of-sequence token."""
        end = self.tokenizer.eos_token
        return len(self.tokenizer(text.removesuffix(end) + end, verbose=False)["input_ids"])

    def _no_template_error(self) -> RowError:
        return RowError(
            f"This is a chat, but {self.tokenizer.name_or_path} has no chat template. Pass a model that has "
            "one with --model. Their names often end in -Instruct."
        )

    def _chat_length(self, messages: list[Message], **options: Any) -> int:
        if not self.tokenizer.chat_template:
            raise self._no_template_error()
        try:
            text = self.tokenizer.apply_chat_template(messages, tokenize=False, **options)
        except (TemplateError, TypeError, ValueError) as error:
            raise RowError(f"The model's chat template rejects this chat: {error}") from None
        return len(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])


class TextConverter(Converter):
    """Splits text into pieces that fit the sequence length. Together, the pieces equal the text."""

    features = Features(text=Value("string"))
    default_max_length = 128
    min_samples_to_evaluate = 10

    def convert(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        blocks = values["text"]
        if not isinstance(blocks, Iterator):
            if isinstance(blocks, list) or _SERIALIZED_CHAT.match(str(blocks)[:200]):
                raise RowError("The text is a list or a chat. For chats, pass --columns messages=NAME.")
            text = _text(blocks, "text")
            blocks = (text[start : start + BLOCK_SIZE] for start in range(0, len(text), BLOCK_SIZE))
        for piece, length in self._split_blocks(blocks):
            yield {"text": piece}, length

    def example_prompt(self, sample: Sample) -> str:
        return " ".join(sample["text"].split()[:6])[:60] or "The"

    def _split_blocks(self, blocks: Iterable[str]) -> Iterator[tuple[str, int]]:
        rest, length, is_blank = "", 0, True
        for block in blocks:
            is_blank = is_blank and block.isspace()
            *pieces, (rest, length) = self._split(rest + block)
            yield from pieces
        if not is_blank:
            yield rest, length

    def _split(self, text: str) -> Iterator[tuple[str, int]]:
        if len(text) < 8 * self.max_length and (length := self._text_length(text)) <= self.max_length:
            yield text, length
            return
        offsets = self._token_offsets(text)
        capacity = max(1, self.max_length - self._text_length(""))
        start = 0
        while start < len(text):
            next_token = bisect_left(offsets, start) + capacity
            end = _break_before(text, start, offsets[next_token]) if next_token < len(offsets) else len(text)
            # A piece can have more tokens by itself than it has within the text.
            while (length := self._text_length(text[start:end])) > self.max_length and end > start + 1:
                end = _break_before(text, start, end - 1)
            yield text[start:end], length
            start = end

    def _token_offsets(self, text: str) -> list[int]:
        """Return where each token starts. For a tokenizer that does not report it, this is an estimate."""
        if not getattr(self.tokenizer, "is_fast", False):
            count = self._text_length(text)
            return [index * len(text) // count for index in range(count)]
        tokens = self.tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        return [start for start, _ in tokens["offset_mapping"]]


def _break_before(text: str, start: int, limit: int) -> int:
    """Return where a piece ends: after the last complete line, or else before the last space."""
    for end in (text.rfind("\n", start, limit) + 1, text.rfind(" ", start, limit + 1)):
        if end > start and not text[start:end].isspace():
            return end
    return max(limit, start + 1)


class ChatConverter(Converter):
    """Makes a sample of a whole conversation."""

    features = Features(messages=List(Json()), tools=Value("string"))

    def convert(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        messages = [_message(turn) for turn in _parse_list(values["messages"], "messages")]
        if _has_content(messages, "assistant"):
            messages = _with_system_turn(messages, values)
            tools = _plain_json(_parse_list(values.get("tools"), "tools"))
            length = self._chat_length(messages, tools=tools or None)
            yield {"messages": messages, "tools": json.dumps(tools)}, length

    def example_prompt(self, sample: Sample) -> list[Message]:
        roles = [message["role"] for message in sample["messages"]]
        return sample["messages"][: max(roles.index("assistant"), 1)]


class ChatPairConverter(Converter):
    """Makes the user's turn of a prompt, and the assistant's turn of its completion."""

    features = Features(prompt=List(Json()), completion=List(Json()))

    def convert(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        prompt = self._turns(values["prompt"]) or [{"role": "user", "content": _prompt_text(values)}]
        completion = self._turns(values["completion"]) or [
            {"role": "assistant", "content": _text(values["completion"], "completion")}
        ]
        if _has_content(prompt, "user") and _has_content(completion, "assistant"):
            prompt = _with_system_turn(prompt, values)
            yield {"prompt": prompt, "completion": completion}, self._chat_length(prompt + completion)

    def prompt_length(self, sample: Sample) -> int:
        return self._chat_length(sample["prompt"], add_generation_prompt=True)

    def example_prompt(self, sample: Sample) -> list[Message]:
        return sample["prompt"]

    def _turns(self, value: Any) -> list[Message]:
        return [_message(turn) for turn in _parse_list(value, "messages")] if _is_chat(value) else []


class PlainPairConverter(Converter):
    """Puts a completion on the line after its prompt, for a model without a chat template."""

    features = Features(prompt=Value("string"), completion=Value("string"))

    def convert(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        if _is_chat(values["prompt"]) or _is_chat(values["completion"]):
            raise self._no_template_error()
        prompt, completion = _prompt_text(values), _text(values["completion"], "completion")
        if prompt and completion.strip():
            if (system := _text(values.get("system"), "system prompt")).strip():
                prompt = f"{system}\n\n{prompt}"
            if not (prompt[-1].isspace() or completion[0].isspace()):
                prompt += "\n"
            yield {"prompt": prompt, "completion": completion}, self._text_length(prompt + completion)

    def prompt_length(self, sample: Sample) -> int:
        return self._text_length(sample["prompt"]) - 1

    def example_prompt(self, sample: Sample) -> str:
        return sample["prompt"]


def _is_chat(value: Any) -> bool:
    return isinstance(value, list) or bool(isinstance(value, str) and _SERIALIZED_CHAT.match(value))


def converter_class(layout: Layout, tokenizer: Any) -> type[Converter]:
    """Return the converter for the rows of this layout."""
    if "text" in layout.columns:
        return TextConverter
    if "messages" in layout.columns:
        return ChatConverter
    return ChatPairConverter if tokenizer.chat_template else PlainPairConverter
