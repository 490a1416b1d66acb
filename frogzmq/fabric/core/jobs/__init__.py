"""Jobs: their participants, the rendezvous that starts a round, and each round's key-value store."""
