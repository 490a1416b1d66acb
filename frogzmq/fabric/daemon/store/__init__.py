"""The daemon's side of the store: disk I/O, chunks on the network, and the processes that fetch and offer."""
