"""The rank's side of frogzmq: the connection to this machine's peer, process groups and operations.

This package depends on NumPy and never imports torch.
"""

from __future__ import annotations

from frogzmq.client.client import Client
from frogzmq.client.group import GroupHandle
from frogzmq.client.handles import OpHandle
from frogzmq.client.segments import Series

__all__ = ["Client", "GroupHandle", "OpHandle", "Series"]
