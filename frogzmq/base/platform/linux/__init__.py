"""The implementation of ``frogzmq.base.platform`` for Linux."""
