"""Point-to-point messages between ranks: `send` and `recv`."""
