"""Lets a command take its options in groups. A group is a ``NamedTuple`` whose fields are Typer options."""

from __future__ import annotations

import functools
import inspect
from collections import defaultdict
from collections.abc import Callable
from typing import Any, get_type_hints

from typer.core import TyperCommand


def with_option_groups(command: Callable[..., None]) -> Callable[..., None]:
    """Show Typer the fields of the groups, which are the keyword-only parameters of ``command``."""
    declared = inspect.signature(command, eval_str=True).parameters.values()
    groups = {param.name: param.annotation for param in declared if param.kind is param.KEYWORD_ONLY}
    params = [param for param in declared if param.name not in groups]
    for group in groups.values():
        for name, hint in get_type_hints(group, include_extras=True).items():
            hint.__metadata__[0].rich_help_panel = group.__doc__.removesuffix(".")
            default = group._field_defaults[name]
            params.append(
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=hint)
            )

    @functools.wraps(command)
    def call(**values: Any) -> None:
        filled = {name: group(*map(values.pop, group._fields)) for name, group in groups.items()}
        command(**values, **filled)

    call.__signature__ = inspect.Signature(params)  # type: ignore[attr-defined]
    call.__annotations__ = {param.name: param.annotation for param in params}  # Typer reads both
    return call


def given_options(group: Any) -> dict[str, Any]:
    """Return the fields of a group that do not have their default value."""
    return {name: value for name, value in group._asdict().items() if value != group._field_defaults[name]}


class GroupedCommand(TyperCommand):
    """Prints each ``rich_help_panel`` as a section of plain text. Typer shows them only as boxes."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections = defaultdict(list)
        for param in self.get_params(ctx):
            default = "Arguments" if param.param_type_name == "argument" else "Other options"
            sections[getattr(param, "rich_help_panel", None) or default].append(param.get_help_record(ctx))
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows)
