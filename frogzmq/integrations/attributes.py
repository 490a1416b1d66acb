"""Changes attributes of a framework's objects, or environment variables, for the duration of a block."""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any


def replaced(instance: object, **values: Any) -> AbstractContextManager[None]:
    """Set attributes or methods of one object, and afterward restore or remove them."""
    return replaced_items(vars(instance), values)


@contextmanager
def replaced_items(items: MutableMapping[str, Any], values: dict[str, Any]) -> Iterator[None]:
    before = {name: items[name] for name in values if name in items}
    items.update(values)
    try:
        yield
    finally:
        items.update(before)
        for name in values.keys() - before.keys():
            items.pop(name, None)
