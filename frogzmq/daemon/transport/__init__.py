"""Links to other machines: ZeroMQ sockets, who may use them, relays, and the port for large chunks."""
