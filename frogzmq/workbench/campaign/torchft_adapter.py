"""An adapter that lets a campaign compare torchft's streaming DiLoCo with frogzmq's."""

from __future__ import annotations

from datetime import timedelta

import torch.distributed as dist
import torchft
from torch import nn
from torch._C._distributed_c10d import TCPStore
from torch.optim import SGD
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from frogzmq.fabric.addresses import source_addresses
from frogzmq.fabric.config import environment

LIGHTHOUSE_PORT = 29510
# The timeout is long because, on a slow link, torchft's control messages queue behind the tensors.
TIMEOUT = timedelta(minutes=10)


class TorchftDiLoCo:
    """torchft's DiLoCo, with the same outer optimizer and mixing factor as frogzmq's streaming DiLoCo.

    It uses the longest synchronization delay that torchft allows. It sends float32 over Gloo, because
    torchft's quantization needs a GPU.
    """

    def __init__(self, model: nn.Module, every: int) -> None:
        rank = dist.get_rank()
        world_size = dist.get_world_size()
        master = environment()["MASTER_ADDR"]
        local_address = source_addresses(master)[0]
        lighthouse = f"{master}:{LIGHTHOUSE_PORT}"
        if rank == 0:
            self._lighthouse = LighthouseServer(
                lighthouse, min_replicas=world_size, heartbeat_timeout_ms=60_000
            )
        dist.barrier()
        self._model = model
        self._store = TCPStore(local_address, 0, is_master=True, wait_for_workers=False)
        self._manager = torchft.Manager(
            torchft.ProcessGroupGloo(timeout=TIMEOUT),
            model.load_state_dict,
            model.state_dict,
            min_replica_size=world_size,
            use_async_quorum=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=local_address,
            store_port=self._store.port,
            replica_id=f"rank{rank}",
            hostname=local_address,
            lighthouse_addr=f"http://{lighthouse}",
            init_sync=False,  # All ranks initialize the model with the same seed.
        )
        fragments = _fragments(model, next(count for count in (4, 3, 2, 1) if every % count == 0))
        self._steps = 0
        self._steps_per_fragment = every // len(fragments)
        self._dummy_optimizer = SGD([nn.Parameter()])  # torchft counts inner steps by hooking an optimizer.
        outer_optimizers = [
            SGD(fragment.parameters(), lr=0.4, momentum=0.9, nesterov=True) for fragment in fragments
        ]
        DiLoCo(
            self._manager,
            fragments,
            self._dummy_optimizer,
            outer_optimizers,
            every,
            fragment_sync_delay=self._steps_per_fragment - 1,
            fragment_update_alpha=0.5,
        ).__enter__()

    def step(self) -> None:
        self._steps += 1
        self._dummy_optimizer.step()

    def finish(self) -> None:
        """Finish the pending synchronization, then average the parameters, as frogzmq's DiLoCo does."""
        while self._steps % self._steps_per_fragment:  # A fragment is in flight.
            self.step()
        if lost := self._steps // self._steps_per_fragment - self._manager.current_step():
            raise RuntimeError(f"torchft discarded {lost} fragment synchronizations.")
        for parameter in self._model.parameters():
            dist.all_reduce(parameter.detach().div_(dist.get_world_size()))
        self._manager.shutdown()


def _fragments(model: nn.Module, count: int) -> list[nn.ParameterList]:
    """Split the parameters into ``count`` fragments of similar size, without splitting any tensor."""
    fragments = [nn.ParameterList() for _ in range(count)]
    for parameter in sorted(model.parameters(), key=lambda tensor: -tensor.numel()):
        min(fragments, key=lambda fragment: sum(tensor.numel() for tensor in fragment)).append(parameter)
    return fragments
