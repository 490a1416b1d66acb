"""``frogzmq sim``: a discrete-event simulation of gossip, over links with delay, loss and partitions."""
