"""The rank's side: one connection to this machine's peer, groups, operations. Needs numpy, never torch."""

from __future__ import annotations

from frogzmq.client.client import Client
from frogzmq.client.group import GroupHandle, OpHandle, Series

__all__ = ["Client", "GroupHandle", "OpHandle", "Series"]
