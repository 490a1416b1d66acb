"""Training in which every step averages the members' gradients, as ``DistributedDataParallel`` does."""
