"""The peer process: sockets, threads and files around the core, which decides."""
