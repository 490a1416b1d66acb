"""Measure the barriers of `frogzmq run --sync-output`: with a new checkpoint, and without changes.

A launcher and its workers are emulated by network namespaces, whose links the kernel limits. The checkpoint
has random bytes, and every rank checks its copy. Extra memory is the largest range of the resident memory of
one machine's processes, including its peer. Needs Linux and root.

    sudo python tools/benchmarks/sync_bench.py [--mb 1000] [--mbit 1000] [--workers 2]
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
from contextlib import ExitStack
from pathlib import Path

from store_bench import FROGZMQ, Machine, build_network, output_of, start_paired_peers, start_worker

SCRIPT = """
import os, shutil, statistics, sys, threading, time
from pathlib import Path
import blake3, psutil, torch.distributed as dist

dist.init_process_group("frogzmq")
rank, size, out = dist.get_rank(), dist.get_world_size(), Path("out")

def is_here(process):
    try:
        return os.path.samefile(f"/proc/{process.pid}/ns/net", "/proc/self/ns/net")
    except OSError:
        return False

def gather(value):
    dist.all_gather_object(values := [None] * size, value)
    return values

def report(text):
    if rank == 0:
        print(text)

def timed(barrier=dist.barrier):
    gather(None)
    started_at = time.monotonic()
    barrier()
    return max(gather(time.monotonic() - started_at))

def sample_memory():
    while not done.wait(0.05):
        samples.append(resident())

def resident():
    return sum(process.memory_info().rss for process in processes)

processes = list(filter(is_here, psutil.process_iter()))
samples = [resident()]
for writers in (1, size):
    times = []
    for _ in range(3):
        out.mkdir(exist_ok=True)
        if rank < writers:
            with (out / str(rank)).open("wb") as file:
                file.writelines(os.urandom(10**6) for _ in range(int(sys.argv[1]) // writers))
                os.fsync(file.fileno())  # as torch.distributed.checkpoint does
        done, sampler = threading.Event(), threading.Thread(target=sample_memory)
        sampler.start()
        times.append(timed())
        done.set(), sampler.join()
        digests = tuple(blake3.blake3().update_mmap(out / str(n)).digest() for n in range(writers))
        assert len(set(gather(digests))) == 1
    report(f"Written by {writers}: {', '.join(f'{t:.1f}' for t in times)} s")
report(f"Extra memory: {max(gather(max(samples) - min(samples))) / 1e6:.0f} MB")
shutil.rmtree(out)
dist.barrier(), dist.barrier()  # The second one waits until the chunks are deleted.
plain = statistics.median(timed(lambda: dist.barrier(async_op=True).wait()) for _ in range(30))
report(f"A barrier that does not synchronize: {plain * 1e3:.1f} ms")
for count in (10, 10_000):
    out.mkdir(exist_ok=True)
    for number in range(count if rank == 0 else 0):
        (out / str(number)).write_bytes(os.urandom(1000))
    new = timed()
    unchanged = statistics.median(timed() for _ in range(30))
    times = []
    for _ in range(5):
        if rank == 0:
            (out / "0").write_bytes(os.urandom(1000))
        times.append(timed())
    one = statistics.median(times)
    report(f"{count} files: all new {new:.2f} s; one changed {one:.2f} s; unchanged {unchanged * 1e3:.1f} ms")
shutil.rmtree(out)
"""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mb", type=int, default=1000, help="size of the checkpoint in MB (default: 1000)")
    parser.add_argument("--mbit", type=float, default=1000, help="link rate in Mbit/s (default: 1000)")
    parser.add_argument("--workers", type=int, default=2, help="number of workers (default: 2)")
    args = parser.parse_args()
    if args.mb <= 0 or args.mbit <= 0 or args.workers <= 1:
        parser.error("--mb and --mbit must be positive, and --workers at least 2.")
    if os.geteuid():
        parser.error("Creating network namespaces requires root.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the namespaces
    with tempfile.TemporaryDirectory(prefix="sync-bench-") as root, ExitStack() as stack:
        launcher, *workers = machines = [Machine(number, Path(root)) for number in range(args.workers + 1)]
        build_network(machines, args.mbit, stack)
        start_paired_peers(machines, stack)
        for worker in workers:
            start_worker(worker, launcher, stack)
        project = Path(root, "project")
        project.mkdir()
        (project / "barriers.py").write_text(SCRIPT, encoding="utf-8")
        options = ["--on", "all", "--nproc-per-node", "1", "--output", "out", "--sync-output"]
        print(output_of(launcher.start(*FROGZMQ, "run", *options, "barriers.py", args.mb, cwd=project)))


if __name__ == "__main__":
    main()
