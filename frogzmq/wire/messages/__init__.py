"""The messages that a program passes to ``Client.join``."""

import sys

from frogzmq.base import types
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

__all__ = ["PROTOCOL", "GroupOptions", "Identity", "JoinGroup", "Member"]

# A copy of the fabric's. Workers of every release read this line to notice that their checkout has changed.
PROTOCOL = 36

# Pickles of earlier releases refer to these classes and their enums by these module names.
sys.modules[f"{__name__}.base"] = sys.modules[Identity.__module__]
sys.modules[f"{__name__}.groups"] = sys.modules[GroupOptions.__module__]
sys.modules["frogzmq.types"] = types
