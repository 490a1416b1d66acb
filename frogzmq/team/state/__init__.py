"""A team's replicated training state: what belongs to it, and how it is encoded and loaded."""
