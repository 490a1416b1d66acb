"""The module of ``frogzmq.Options``, which users' pickles name. The client is ``frogzmq.fabric.client``."""
