"""``frogzmq checkpoint``: lists checkpoints and exports their weights."""
