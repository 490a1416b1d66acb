"""Jobs: who takes part, how a round begins, and the keys that its processes share."""
