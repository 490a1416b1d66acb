"""Changes attributes of a framework's objects for the duration of a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def replaced(instance: object, **values: Any) -> Iterator[None]:
    """Set attributes or methods of one object, and afterward restore or remove them."""
    attributes = vars(instance)
    before = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        attributes.update(before)
        for name in values.keys() - before.keys():
            del attributes[name]
