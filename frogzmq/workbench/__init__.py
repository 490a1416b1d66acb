"""Tools for testing and measuring frogzmq."""
