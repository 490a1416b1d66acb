"""The wire protocol: message types, their encoding, and their size limits.

The package consists of pure functions and uses no sockets, clocks or threads. For any input, a decoder either
returns a valid value or raises ``WireError``. Decoders check sizes before parsing and never allocate memory
based on an unchecked number from the sender. ``tools/generate/wiredoc.py`` generates
``docs/development/protocol.md`` from this package.
"""
