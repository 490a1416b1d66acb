"""The peer's interface to the local ranks: their socket, point-to-point messages and shared buffers."""
