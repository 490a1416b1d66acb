"""Holds only ``frogzmq.Options``, whose pickles name this path. The client is ``frogzmq.fabric.client``."""
