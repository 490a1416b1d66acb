"""Runs inside a peer: makes the tasks of its thread pool finish out of order.

Unless the peer sets ``workers``, the pool gets all chunks except the small ones that stay in order.
With ``pytest --shuffle-workers``, every peer that a ``Fleet`` starts runs this file.
"""

import random
import time

from frogzmq.fabric.daemon.transport.transport import SMALL_CHUNK_BYTES
from frogzmq.fabric.daemon.workers import WorkerThreads

PAUSED_FRACTION = 0.25
MAX_PAUSE_S = 0.004
submit_in_order = WorkerThreads.submit


def pause_at_random():
    if random.random() < PAUSED_FRACTION:
        time.sleep(random.uniform(0, MAX_PAUSE_S))


def submit(workers, priority, tag, task):
    def run():
        pause_at_random()
        result = task()
        pause_at_random()
        return result

    submit_in_order(workers, random.randrange(1000), tag, run)


WorkerThreads.submit = submit
WorkerThreads.for_machine = classmethod(
    lambda cls, cores, threads: cls(threads) if threads else cls(4, SMALL_CHUNK_BYTES)
)
