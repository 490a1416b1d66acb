"""The peer daemon: the sockets, threads and files around the I/O-free state machine in ``core``."""
