"""Training in which every step averages the members' gradients, as DDP does, and measures their speeds."""
