"""Converts rows into samples for ``finetune_lora.py``: pieces of text, chats, or prompts with answers."""

import ast
import json
import math
import re
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from data_files import BLOCK_SIZE, column_name

MAX_CHAT_SIZE = 1 << 22  # in characters, because a chat is tokenized whole
_SPEAKERS = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant"}
_CHAT_ROLES = ("system", "developer", "user", "assistant", "tool")
_SERIALIZED_CHAT = re.compile(r"""\s*(\{\s*["']\w+["']:\s*)?\[\s*\{\s*["'](role|content|from|value)["']""")

Sample = dict[str, Any]
Message = dict[str, Any]


@dataclass
class SampleMaker:
    """Makes samples of a row's values, which are named by their role, such as ``prompt``."""

    tokenizer: Any
    max_length: int

    def samples(self, values: dict[str, Any]) -> Iterator[tuple[Sample, int]]:
        """Yield each sample with its number of tokens. A broken row raises ``ValueError``."""
        if "text" in values:
            yield from (({"text": piece}, length) for piece, length in self._split_blocks(values["text"]))
        elif len(str(values)) > MAX_CHAT_SIZE:
            raise ValueError(f"This row has more than {MAX_CHAT_SIZE:,} characters. Shorten or remove it.")
        elif "messages" in values:
            messages = _messages(values["messages"])
            if _has_content(messages, "assistant"):
                messages = _with_system_turn(messages, values)
                tools = _plain_json(_parse_list(values["tools"]))
                yield {"messages": messages, "tools": json.dumps(tools)}, self.length(messages, tools)
        elif pair := _pair(values, bool(self.tokenizer.chat_template)):
            yield pair, self.length(pair["prompt"] + pair["completion"])

    def length(self, content: str | list[Message], tools: Any = None, is_prompt: bool = False) -> int:
        """Count tokens as TRL does, which appends the end-of-sequence token to text."""
        if isinstance(content, str):
            text = content.removesuffix(self.tokenizer.eos_token) + self.tokenizer.eos_token
            count = len(self.tokenizer(text, verbose=False)["input_ids"])
            return count - 1 if is_prompt else count
        if not self.tokenizer.chat_template:
            raise ValueError("The model has no chat template. Pass a --model such as NAME-Instruct.")
        options = {"tools": tools or None, "add_generation_prompt": is_prompt}
        text = self.tokenizer.apply_chat_template(content, tokenize=False, **options)
        return len(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    def _split_blocks(self, blocks: Any) -> Iterator[tuple[str, int]]:
        """Split a cell or a file into pieces that fit ``max_length``. Together, they equal the text."""
        if not isinstance(blocks, Iterator):
            if _is_chat(blocks):
                raise ValueError("The text is a list or a chat. For chats, pass --columns messages=NAME.")
            text = _text(blocks)
            blocks = (text[start : start + BLOCK_SIZE] for start in range(0, len(text), BLOCK_SIZE))
        rest, length, is_blank = "", 0, True
        for block in blocks:
            is_blank = is_blank and block.isspace()
            *pieces, (rest, length) = self._split(rest + block)
            yield from pieces
        if not is_blank:
            yield rest, length

    def _split(self, text: str) -> Iterator[tuple[str, int]]:
        if len(text) < 8 * self.max_length and (length := self.length(text)) <= self.max_length:
            yield text, length
            return
        offsets = self._token_offsets(text)
        capacity = max(1, self.max_length - self.length(""))
        start = 0
        while start < len(text):
            next_token = bisect_left(offsets, start) + capacity
            end = _break_before(text, start, offsets[next_token]) if next_token < len(offsets) else len(text)
            # A piece can have more tokens by itself than it has within the text.
            while (length := self.length(text[start:end])) > self.max_length and end > start + 1:
                end = _break_before(text, start, end - 1)
            yield text[start:end], length
            start = end

    def _token_offsets(self, text: str) -> list[int]:
        """Return where each token starts. For a tokenizer that does not report it, this is an estimate."""
        if not getattr(self.tokenizer, "is_fast", False):
            count = self.length(text)
            return [index * len(text) // count for index in range(count)]
        tokens = self.tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        return [start for start, _ in tokens["offset_mapping"]]


def example_prompt(sample: Sample) -> str | list[Message]:
    """Return the start of a sample, for the model to continue."""
    if "text" in sample:
        return " ".join(sample["text"].split()[:6])[:60] or "The"
    if "prompt" in sample:
        return sample["prompt"]
    roles = [message["role"] for message in sample["messages"]]
    return sample["messages"][: max(roles.index("assistant"), 1)]


def _break_before(text: str, start: int, limit: int) -> int:
    """Return where a piece ends: after the last complete line, or else before the last space."""
    for end in (text.rfind("\n", start, limit) + 1, text.rfind(" ", start, limit + 1)):
        if end > start and not text[start:end].isspace():
            return end
    return max(limit, start + 1)


def _pair(values: dict[str, Any], has_template: bool) -> Sample | None:
    """Make a user's and an assistant's turn. Without a chat template, make two lines of text."""
    prompt = _messages(values["prompt"]) if _is_chat(values["prompt"]) else []
    completion = _messages(values["completion"]) if _is_chat(values["completion"]) else []
    is_plain = not (has_template or prompt or completion)
    if not prompt:
        parts = [_text(values["prompt"]), _text(values.get("input"))]
        prompt = [{"role": "user", "content": "\n\n".join(part for part in parts if part.strip())}]
    completion = completion or [{"role": "assistant", "content": _text(values["completion"])}]
    if not _has_content(prompt, "user") or not _has_content(completion, "assistant"):
        return None
    prompt = _with_system_turn(prompt, values)
    if not is_plain:
        return {"prompt": prompt, "completion": completion}
    question, answer = "\n\n".join(turn["content"] for turn in prompt), completion[0]["content"]
    separator = "" if question[-1].isspace() or answer[0].isspace() else "\n"
    return {"prompt": question + separator, "completion": answer}


def _text(value: Any) -> str:
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if not isinstance(value, str | int | float | Decimal):
        raise ValueError(f"Expected text, but found {str(value)[:60]}.")
    if re.search(r"[\ud800-\udfff]", str(value)):
        raise ValueError("The text has half of a character, such as \\ud83d from a cut emoji. Remove it.")
    return str(value)


def _is_chat(value: Any) -> bool:
    return isinstance(value, list) or bool(isinstance(value, str) and _SERIALIZED_CHAT.match(value))


def _parse_list(value: Any) -> list[Any]:
    """Return a list, which a CSV cell holds as JSON or, if pandas wrote it, in Python's notation."""
    if isinstance(value, str):
        try:
            value = json.loads(value.strip() or "[]")
        except ValueError:
            with suppress(SyntaxError, ValueError, TypeError, MemoryError):
                value = ast.literal_eval(value.strip())
    if not isinstance(value, list | None):
        raise ValueError(f"Expected a list in valid JSON, but found {str(value)[:60]}.")
    return value or []


def _plain_json(value: Any) -> Any:
    """Replace the decimals and timestamps that readers produce with types that JSON has."""
    text = json.dumps(value, default=lambda item: float(item) if isinstance(item, Decimal) else str(item))
    return json.loads(text)


def _messages(value: Any) -> list[Message]:
    """Convert turns in OpenAI's or ShareGPT's form."""
    messages = []
    for turn in _parse_list(value):
        items = turn.items() if isinstance(turn, dict) else []
        fields = {column_name(str(key)): field for key, field in items if field is not None}
        speaker = column_name(str(fields.pop("role", None) or fields.pop("from", None)))
        role = _SPEAKERS.get(speaker, speaker)
        if role not in _CHAT_ROLES or not fields.keys() & {"content", "value", "tool_calls"}:
            raise ValueError(f"The message {str(turn)[:60]} needs content, and a role in {_CHAT_ROLES}.")
        content = fields.pop("content", fields.pop("value", ""))
        if isinstance(content, list) and all(isinstance(part, dict) and part.get("text") for part in content):
            content = "".join(str(part["text"]) for part in content)
        messages.append({"role": role, "content": _text(content), **_plain_json(fields)})
    return messages


def _with_system_turn(messages: list[Message], values: dict[str, Any]) -> list[Message]:
    system = _text(values["system"])
    if system.strip() and not any(message["role"] == "system" for message in messages):
        return [{"role": "system", "content": system}, *messages]
    return messages


def _has_content(messages: list[Message], role: str) -> bool:
    return any(turn["content"].strip() or turn.get("tool_calls") for turn in messages if turn["role"] == role)
