"""The peer-to-peer network: one peer on each machine, and the client through which processes use it.

``wire`` defines every message. ``core`` makes the peer's decisions without I/O: gossip, failure detection,
rendezvous, and which chunks of a collective go where. ``daemon`` is the process around it, with the sockets,
pacing and discovery, and ``runtime`` finds and stops that process. A rank reaches its peer through ``client``
and ``memory``. ``reduce`` has the arithmetic, ``store`` the content on disk, ``keys`` the pairing, ``ssh``
the tunnels, and ``config`` the settings and environment variables. Nothing here imports PyTorch.
"""
