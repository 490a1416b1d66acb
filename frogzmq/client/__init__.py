"""An earlier import path that pickles refer to. The code is in ``frogzmq.fabric.client``."""
