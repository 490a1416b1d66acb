"""``frogzmq lab team``: a team trains in a lab while its machines are killed, cut off and slowed down."""
