"""A team's replicated training state: its encoding, its transfer to joining members, and its checkpoints."""
