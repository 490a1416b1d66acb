"""The documented import path ``frogzmq.wire.messages``. The code is in ``frogzmq.fabric.wire``."""
