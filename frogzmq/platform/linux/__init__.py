"""The implementation of ``frogzmq.platform`` for Linux."""
