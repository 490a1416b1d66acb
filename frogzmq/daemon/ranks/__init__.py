"""The peer's side of its machine's ranks: their socket, their messages, their shared buffers."""
