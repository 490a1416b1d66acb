"""Watch the contributions to an all-reduce arrive out of order, on a peer's ZeroMQ PUB socket.

::

    python examples/watch_contributions.py

Three ranks stand for three machines, each with its own peer. This needs Linux. docs/reference/events.md
describes the events, and how to subscribe to them on other systems.
"""

import json
import os
import tempfile

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
import zmq

ARRIVAL_ORDER = (2, 0, 1)
TIMEOUT_S = 90


def run_rank(rank, directory, turns, results, finished):
    os.environ["FROGZMQ_RUNTIME_DIR"] = f"{directory}/{rank}"  # each directory gets its own peer
    dist.init_process_group("frogzmq", init_method=f"file://{directory}/store", rank=rank, world_size=3)
    tensor = torch.full((4,), 10.0**rank)
    if not turns[rank].wait(TIMEOUT_S):
        raise TimeoutError(f"The contribution before that of rank {rank} has not arrived.")
    dist.all_reduce(tensor)
    results.put(tensor.tolist())
    finished.wait(TIMEOUT_S)  # a group's events end with the group
    dist.destroy_process_group()


def receive(socket, wanted_topic):
    while True:
        topic, body = socket.recv_multipart()
        if topic.decode() == wanted_topic:
            return json.loads(body)


def main():
    context = mp.get_context("spawn")
    turns = [context.Event() for _ in ARRIVAL_ORDER]
    results = context.Queue()
    finished = context.Event()
    with tempfile.TemporaryDirectory() as directory, zmq.Context().socket(zmq.SUB) as socket:
        ranks = mp.spawn(run_rank, (directory, turns, results, finished), nprocs=3, join=False, daemon=True)
        socket.rcvtimeo = TIMEOUT_S * 1000
        socket.subscribe("")
        # A peer reports an operation once its own rank has called it, so watch the peer of the first rank.
        socket.connect(f"ipc://{directory}/{ARRIVAL_ORDER[0]}/pub.sock")
        receive(socket, "group")  # the subscription is now in effect

        for rank in ARRIVAL_ORDER:
            turns[rank].set()
            event = receive(socket, "contribution")
            print(f"contribution of rank {event['ranks'][0]}: {event['hash'][:16]}")
        print(f"{receive(socket, 'op')['what']} is complete: {results.get(timeout=TIMEOUT_S)}")
        finished.set()
        for process in ranks.processes:
            process.join(TIMEOUT_S)


if __name__ == "__main__":
    main()
