"""The implementation of ``frogzmq.base.platform`` for macOS and Windows. It also runs on Linux."""
