"""``frogzmq lab team``: fault-injection tests that kill, partition and slow down a ``Team``'s machines."""
