"""Record the format of all messages for a new protocol version: ``python tools/generate/wirerecord.py``.

A test compares the source with the record, so that no message changes while ``PROTOCOL`` stays the same.
The record has one line for each field, enum member or constant, and omits docstrings. It is built from type
annotations, because pydantic's JSON schemas differ between its versions.

Every pydantic model and ``TypedDict`` in the package counts as a message, unless it is in ``NOT_MESSAGES``.
The record describes formats. If only the meaning of a field changes, raise ``PROTOCOL`` by yourself.
"""

from __future__ import annotations

import ast
import dataclasses
import difflib
import functools
import importlib
import re
import struct
import sys
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from msgspec import Meta, Struct
from pydantic import BaseModel, JsonValue
from pydantic.fields import FieldInfo

from frogzmq.fabric.wire import messages

ROOT = Path(__file__).resolve().parents[2]
RECORD = ROOT / "tests" / "fabric" / "wire" / "record.txt"

# The patterns in these tables match module names, without the leading "frogzmq.".

# Their models are settings and files that stay on one machine, or belong to the testbed.
NOT_MESSAGES = (
    "cli.*",
    "fabric.client.run_records",
    "fabric.client.snapshot",  # reads "the peer's status", which is recorded below
    "fabric.config",
    "fleet.install.*",
    "fabric.keys.known_hosts",
    "fabric.runtime.last_failure",
    "fabric.store.settings",
    "fleet.remote.environments",
    "fleet.remote.huggingface",
    "fleet.remote.*.records",
    "fleet.remote.launcher.history",
    "fleet.remote.worker.queue.*",
    "fleet.remote.worker.settings",
    "integrations.adapter_record",
    "workbench.*",
)
# All of their data classes, enums and constants are part of the protocol.
FORMAT_MODULES = ("fabric.wire.*", "base.types", "base.digests", "fabric.store.listing")
# These constants in FORMAT_MODULES affect only the process that uses them.
TUNING = re.compile(r"wire\.floats\.(?!WIDTHS)|types\.(?!DTYPES)")
# Payloads that are plain dicts. The record has the keys of all dicts that are written out in their modules.
UNTYPED = {
    "the peer's status": ("fabric.core.*", "fabric.daemon.*", "fabric.memory.*"),
    "rendezvous records": ("backend.rendezvous.*", "backend.reconfigure"),
    "the tree of a state": ("team.state.content",),
    "a team's state": ("team.state.shared", "algorithms.diloco.state"),
    "DiLoCo's outcome": ("team.diloco.exchange",),
}
# Single layouts and type aliases in other modules.
OTHER_FORMATS = (
    "fleet.local.launcher.RankOutcome",
    "fabric.keys.keys.TOKEN_PREFIX",
    "base.platform.portable.local_socket_handshake._GREETING",
    "base.platform.portable.local_socket_stream._LENGTH",
    "fleet.remote.channel.SERVICE",
    "fleet.remote.sealing.SALT_BYTES",
)

HASH_CONTEXT = re.compile(r'"(frogzmq \d{4} v\d+ [^"]*)"')
MODEL_SETTINGS = ("extra", "strict", "allow_inf_nan", "ser_json_bytes", "val_json_bytes", "ser_json_inf_nan")
FIELD_SETTINGS = ("alias", "validation_alias", "serialization_alias", "discriminator", "exclude")

ADVICE = """\
Processes with the old and the new format cannot work together. Either undo the change, or:
1. Raise PROTOCOL in frogzmq/fabric/wire/messages/__init__.py, and its copy in frogzmq/wire/messages/.
2. Run wirerecord.py, wirevectors.py and wiredoc.py in tools/generate/ with python.
3. Add the new protocol to CHANGELOG.md.
If nothing that is sent has changed, as after renaming a class, edit tests/fabric/wire/record.txt by hand."""


# ------------------------------------------------------------------ finding the messages
def _matches(module: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(module, pattern) for pattern in patterns)


def _short_name(name: str) -> str:
    """Return a name as the record has it, without the packages that only group others."""
    return re.sub(r"^(base|fabric|fleet)\.", "", name)


def _import(module: str) -> types.ModuleType:
    return importlib.import_module(f"frogzmq.{module}")


def read_sources() -> dict[str, str]:
    """Return the source of each module. Some modules cannot be imported on every system."""
    package = ROOT / "frogzmq"
    return {
        ".".join(path.relative_to(package).with_suffix("").parts).removesuffix(".__init__"): path.read_text(
            "utf-8"
        )
        for path in sorted(package.rglob("*.py"))
    }


def _is_model(cls: type) -> bool:
    return issubclass(cls, BaseModel) or hasattr(cls, "__required_keys__")


def _is_data(cls: type) -> bool:
    return _is_model(cls) or issubclass(cls, tuple | Enum | Struct) or dataclasses.is_dataclass(cls)


def find_messages(sources: Mapping[str, str]) -> list[type]:
    """Return the message classes. Describing them finds the classes of their fields."""
    classes = [
        (module, name, set(re.findall(r"\w+", bases)))
        for module, source in sources.items()
        for name, bases in re.findall(r"^class (\w+)([^:]*):", source, re.MULTILINE)
    ]
    models = {"BaseModel", "TypedDict"}
    while derived := {name for _, name, bases in classes if bases & models} - models:
        models |= derived
    found = []
    for module, name, bases in classes:
        is_format = _matches(module, FORMAT_MODULES)
        if is_format or (bases & models and not _matches(module, NOT_MESSAGES)):
            cls = getattr(_import(module), name)
            if _is_data(cls) if is_format else _is_model(cls):
                found.append(cls)
    return found


def _constants(module: str, source: str) -> Iterator[tuple[str, object]]:
    """Yield the constants that ``module`` defines, except for types and private lookup tables."""
    for node in ast.parse(source).body:
        match node:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if (
                name.isupper()
            ):
                value = getattr(_import(module), name)
                is_type = get_origin(value) or isinstance(value, typing.TypeVar | typing.ParamSpec)
                is_table = name.startswith("_") and not isinstance(value, int | bytes | struct.Struct)
                if not (is_type or is_table or TUNING.match(_short_name(f"{module}.{name}"))):
                    yield ".".join([*_short_name(module).split(".")[:2], name]), value


@functools.cache
def _dict_keys(source: str) -> set[str]:
    """Return the string keys of each dict display, and each string key that is assigned to."""
    found = set()
    nodes = list(ast.walk(ast.parse(source)))
    # These are arguments of pydantic's methods, and name the fields of a model.
    ignored = {
        node.value for node in nodes if isinstance(node, ast.keyword) and node.arg in ("update", "exclude")
    }
    for node in nodes:
        match node:
            case ast.Dict(keys) if node not in ignored:
                pass
            case ast.Subscript(slice=key, ctx=ast.Store()):
                keys = [key]
            case _:
                continue
        names = [key.value for key in keys if isinstance(key, ast.Constant) and isinstance(key.value, str)]
        found.add(", ".join(sorted(names)))
    return found - {""}


# ------------------------------------------------------------------ describing them
class Description:
    """The lines of a record. A class is added when a line first refers to it."""

    def __init__(self) -> None:
        self.lines: set[str] = set()
        self._classes: set[type] = set()

    def add_class(self, cls: type) -> str:
        """Return the name of ``cls`` in the record. It may move between the modules of a package."""
        package, _, module = cls.__module__.partition(".")
        if package != "frogzmq":
            return cls.__name__
        path = _short_name(module).split(".")
        name = ".".join([*path[: 2 if path[0] == "wire" else 1], cls.__name__])
        if cls not in self._classes and _is_data(cls):
            self._classes.add(cls)
            self.lines.update([name + line for line in self._members(cls)])
        return name

    def add_constant(self, name: str, value: object) -> None:
        if isinstance(value, dict):
            self.lines.update([f"{name}[{self.value(key)}] = {self.value(value[key])}" for key in value])
        else:
            self.lines.add(f"{name} = {self.value(value)}")

    def _members(self, cls: Any) -> Iterator[str]:
        if issubclass(cls, Enum):
            yield from (f".{member.name} = {member.value!r}" for member in cls)
        elif issubclass(cls, BaseModel):
            settings = [f"{key}={cls.model_config[key]}" for key in MODEL_SETTINGS if key in cls.model_config]
            yield f": model({', '.join(settings)})"
            for name in cls.__class_vars__:
                if hasattr(cls, name):
                    yield f".{name} = {self.value(getattr(cls, name))}"
            for name, field in cls.model_fields.items():
                default = field.get_default(call_default_factory=True)
                suffix = "" if field.is_required() else f" = {self.value(default)}"
                yield f".{name}: {self._annotated(field.annotation, [field])}{suffix}"
        else:
            if issubclass(cls, Struct):
                yield f": struct(tag={cls.__struct_config__.tag})"
            for index, (name, hint) in enumerate(get_type_hints(cls, include_extras=True).items()):
                position = f" (field {index})" if issubclass(cls, tuple | Struct) else ""
                optional = " (optional)" if name in getattr(cls, "__optional_keys__", ()) else ""
                yield f".{name}{position}{optional}: {self.type(hint)}"

    def type(self, hint: Any) -> str:
        origin, arguments = get_origin(hint), get_args(hint)
        if hint is JsonValue or hint is Any or hint is Ellipsis:
            return "..." if hint is Ellipsis else "Any"
        if isinstance(hint, typing.NewType):
            return self.type(hint.__supertype__)
        if origin is Annotated:
            return self._annotated(arguments[0], arguments[1:])
        if origin is Literal:
            return " | ".join(sorted(map(self.value, arguments)))
        if origin in (Union, types.UnionType):
            return " | ".join(sorted(map(self.type, arguments)))
        if origin is not None:
            return f"{origin.__name__}[{', '.join(map(self.type, arguments))}]"
        return "None" if hint in (None, types.NoneType) else self.add_class(hint)

    def _annotated(self, hint: Any, metadata: Iterable[Any]) -> str:
        rules = {key: value for item in metadata for key, value in _rules(item).items()}
        text = ", ".join(f"{key}={self.value(rules[key])}" for key in sorted(rules))
        return f"{self.type(hint)}({text})" if text else self.type(hint)

    def value(self, value: Any) -> str:
        if isinstance(value, Enum):
            self.add_class(type(value))
            return repr(value.value)
        if isinstance(value, type) or get_origin(value):
            return self.type(value)
        if isinstance(value, struct.Struct):
            return f"struct {value.format}"
        if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
            names = type(value).model_fields if isinstance(value, BaseModel) else value.__dataclass_fields__
            value = {name: getattr(value, name) for name in names}
        if isinstance(value, dict):
            return "{" + ", ".join(sorted(f"{key!r}: {self.value(value[key])}" for key in value)) + "}"
        if isinstance(value, set | frozenset):
            return "{" + ", ".join(sorted(map(self.value, value))) + "}"
        if isinstance(value, list | tuple):
            return f"[{', '.join(map(self.value, value))}]"
        if isinstance(value, int | float | str | bytes | slice | None):
            return ascii(value)
        raise TypeError(f"wirerecord.py cannot describe {value!r}. Add its type to Description.value.")


def _rules(item: Any) -> dict[str, Any]:
    """Return the constraints that one item of an ``Annotated`` type puts on a field."""
    if isinstance(item, FieldInfo):
        rules = {key: value for constraint in item.metadata for key, value in _rules(constraint).items()}
        return rules | {key: getattr(item, key) for key in FIELD_SETTINGS if getattr(item, key)}
    if hasattr(item, "func"):  # a validator or serializer
        return {type(item).__name__: True}
    if dataclasses.is_dataclass(item):
        return {field.name: getattr(item, field.name) for field in dataclasses.fields(item)}
    if isinstance(item, Meta):
        return dict(item.__rich_repr__())
    return dict(vars(item))


def describe(sources: Mapping[str, str]) -> list[str]:
    """Return the lines of the record for the current source."""
    description = Description()
    for cls in find_messages(sources):
        description.add_class(cls)
    for path in OTHER_FORMATS:
        module, _, name = path.rpartition(".")
        description.add_constant(_short_name(path), getattr(_import(module), name))
    for module, source in sources.items():
        if _matches(module, FORMAT_MODULES):
            for name, value in _constants(module, source):
                description.add_constant(name, value)
        for payload, patterns in UNTYPED.items():
            if _matches(module, patterns):
                description.lines.update(f"keys in {payload}: {keys}" for keys in _dict_keys(source))
        description.lines.update(f"hash context: {context}" for context in HASH_CONTEXT.findall(source))
    return sorted(description.lines)


# ------------------------------------------------------------------ the record
def recorded_protocol(lines: Iterable[str]) -> int:
    prefix = "wire.messages.PROTOCOL = "
    return next(int(line.removeprefix(prefix)) for line in lines if line.startswith(prefix))


def check(current: list[str], path: Path = RECORD) -> str:
    """Return what has changed since the record was written and what to do, or an empty string."""
    recorded = path.read_text().splitlines()
    old, new = recorded_protocol(recorded), recorded_protocol(current)
    if new > old:
        return f"The record describes protocol {old}, not {new}. Run: python tools/generate/wirerecord.py"
    changes = [line for line in difflib.unified_diff(recorded, current, n=0) if not line.startswith("@@")][2:]
    if not changes:
        return ""
    return "\n".join([f"These messages have changed, but PROTOCOL is not above {old}:", *changes, "", ADVICE])


def write(current: list[str], path: Path = RECORD) -> None:
    """Replace the record of an earlier protocol version. Exits instead of changing that of the same one."""
    is_new = recorded_protocol(current) > recorded_protocol(path.read_text().splitlines())
    if not is_new and (problem := check(current, path)):
        sys.exit(problem)
    path.write_text("\n".join(current) + "\n")


if __name__ == "__main__":
    write(describe(read_sources()))
    print(f"{RECORD} describes protocol {messages.PROTOCOL}.")
