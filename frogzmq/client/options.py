"""The module from which checkpoints of releases before 0.13.0 load a pickled ``frogzmq.Options``."""

from frogzmq.fabric.client.options import Options

__all__ = ["Options"]
