"""The implementation of ``frogzmq.platform`` for macOS and Windows. It also runs on Linux."""
