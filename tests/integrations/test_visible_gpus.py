"""Which of two GPUs the frameworks use, and with which batch. Each script needs a process for its imports.

The driver is modeled, and the tensors stay on the CPU.
"""

from __future__ import annotations

import os
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
import torch
from support.devices.gpu_driver import GpuDriver
from support.frameworks.tiny_llama import SGD, make_trainer, outcome

from frogzmq.errors import ConfigError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl") or not find_spec("lightning"), reason="needs TRL and Lightning"),
]

ADVICE = "--nproc-per-node 2"


def start_script(framework, local_rank=None, asks_first=False):
    """Model the driver and import the integration, unless ``framework`` is None."""
    if find_spec("bitsandbytes"):  # PEFT imports it later, when it would look for a real GPU's library
        import_module("bitsandbytes")
    patch = pytest.MonkeyPatch()
    patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    driver = GpuDriver(patch)
    patch.setattr(torch.cuda, "get_device_capability", lambda *_: (7, 0))
    patch.setattr(torch.cuda, "get_device_name", lambda *_: "GPU")
    patch.setattr(torch.nn.Module, "to", lambda self, *_, **__: self)
    if local_rank is not None:
        os.environ.update(RANK=str(local_rank), LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE="2")
    if asks_first:
        torch.cuda.is_available()
    if framework is not None:
        import_module(f"frogzmq.integrations.{framework}")
    return driver


def prepare(trainer):
    return import_module("frogzmq.integrations.transformers").prepare_trainer(trainer)


def gpus_of_sft_trainer(directory, **start):
    driver = start_script("transformers", **start)
    trainer = prepare(make_trainer(directory, sft=True, use_cpu=False))
    assert trainer.get_train_dataloader().batch_sampler.batch_size == 4
    assert trainer._wrap_model(trainer.model) is trainer.model
    return {driver.gpu_of(trainer.args.device), driver.gpu_of(trainer.accelerator.device)}


def gpus_of_accelerator(directory, **start):
    driver = start_script("accelerate", **start)
    device = import_module("frogzmq.integrations.accelerate").TeamAccelerator().device
    assert device.type == "cuda"
    return {driver.gpu_of(device)}


def gpus_of_lightning(directory, **start):
    driver = start_script("lightning", **start)
    strategy = import_module("frogzmq.integrations.lightning").TeamStrategy()
    import_module("lightning").Trainer(strategy=strategy, default_root_dir=directory)
    assert strategy.root_device.type == "cuda"
    return {driver.gpu_of(strategy.root_device)}


def run(members, function, *args, **options):
    (member,) = members.start(partial(function, *args, **options))
    members.finish()
    return member


@pytest.mark.table("trainers", in_ci=["gpus_of_sft_trainer-False"])
@pytest.mark.parametrize("asks_first", [False, True])
@pytest.mark.parametrize("script", [gpus_of_sft_trainer, gpus_of_accelerator, gpus_of_lightning])
def test_local_rank_1_gets_gpu_1_without_a_warning(members, tmp_path, script, asks_first):
    member = run(members, script, tmp_path, local_rank=1, asks_first=asks_first)
    assert (member.error, member.value) == (None, {1}), member.log
    assert ADVICE not in member.log


def test_a_single_sft_trainer_uses_one_gpu_and_logs_how_to_use_both(members, tmp_path):
    member = run(members, gpus_of_sft_trainer, tmp_path)
    assert (member.error, member.value) == (None, {0}), member.log
    assert member.log.count(ADVICE) == 1


def train_sft(directory, is_member):
    """Only the count of GPUs is modeled, so the Trainer would choose DataParallel but runs on the CPU."""
    if is_member:
        torch.cuda.device_count = lambda: 2
        torch.cuda.is_available = lambda: False  # a CUDA build may derive this from the count
        import_module("frogzmq.integrations.transformers")
    trainer = make_trainer(
        directory, sft=True, use_cpu=False, max_steps=4, dataloader_pin_memory=False, **SGD
    )
    (prepare(trainer) if is_member else trainer).train()
    return outcome(trainer)["weights"]


@pytest.mark.table("trainers")
@pytest.mark.skipif(torch.accelerator.is_available(), reason="the tensors must stay on the CPU")
def test_a_single_sft_trainer_trains_what_the_stock_one_does_with_one_gpu(members, tmp_path):
    stock, member = (run(members, train_sft, tmp_path / str(each), each) for each in (False, True))
    assert (stock.error, member.error) == (None, None)
    assert (stock.value - member.value).abs().max() < 1e-5


@pytest.mark.table("trainers")
def test_a_single_accelerator_uses_one_gpu_as_the_stock_one_does(members, tmp_path):
    member = run(members, gpus_of_accelerator, tmp_path)
    assert (member.error, member.value) == (None, {0}), member.log


@pytest.mark.table("trainers")
def test_a_single_lightning_trainer_explains_how_to_use_both_gpus(members, tmp_path):
    assert ADVICE in run(members, gpus_of_lightning, tmp_path).error


def batch_sizes_with_a_late_import(directory):
    start_script(None)
    trainer = make_trainer(directory, use_cpu=False)
    stock = trainer.get_train_dataloader().batch_sampler.batch_size
    return stock, prepare(trainer).get_train_dataloader().batch_sampler.batch_size


@pytest.mark.table("trainers")
def test_a_trainer_from_before_the_import_disables_data_parallel_with_a_warning(members, tmp_path):
    member = run(members, batch_sizes_with_a_late_import, tmp_path)
    assert (member.error, member.value) == (None, (8, 4)), member.log
    assert ADVICE in member.log


def prepare_a_model_on_both_gpus(directory, **start):
    """Return the refusal of a model that ``device_map="auto"`` has spread, or None."""
    start_script("transformers", **start)
    trainer = make_trainer(directory, use_cpu=False)
    trainer.model.parameters = lambda: [SimpleNamespace(device=torch.device("cuda", n)) for n in (0, 1)]
    try:
        prepare(trainer)
    except ConfigError as error:
        return str(error)


@pytest.mark.table("trainers")
def test_a_model_may_span_both_gpus_unless_one_belongs_to_another_member(members, tmp_path):
    alone = run(members, prepare_a_model_on_both_gpus, tmp_path)
    assert (alone.error, alone.value) == (None, None), alone.log
    launched = run(members, prepare_a_model_on_both_gpus, tmp_path, local_rank=1, asks_first=True)
    assert "GPU is cuda:1, but the model has weights on cuda:0" in launched.value
    assert "before the script's other imports" in launched.value
