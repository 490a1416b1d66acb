"""Links to other machines: ZeroMQ sockets, authentication, relaying, and the AES port for large chunks."""
