"""The messages that a program passes to ``Client.join``."""

from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

__all__ = ["PROTOCOL", "GroupOptions", "Identity", "JoinGroup", "Member"]

# A copy of the fabric's. Workers of 0.13.0 read this line to notice that their checkout has changed.
PROTOCOL = 39
