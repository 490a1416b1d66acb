"""``frogzmq service``: runs the peer and the worker under systemd."""
