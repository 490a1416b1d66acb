"""The protocol that moves the chunks of stored content between peers, and gossips who holds what."""
