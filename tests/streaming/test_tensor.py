"""A streamed weight produces the results of an ordinary one, or raises an error that names the remedy."""

import copy
import io
import re

import pytest
import safetensors.torch
import torch
from support.frameworks.streamed import WIDTH, backward_pass, load_streamed, make_input, make_model
from torch import nn

from frogzmq.devices.digests import tensor_digest
from frogzmq.errors import ConfigError
from frogzmq.streaming.parameters import make_resident
from frogzmq.streaming.placement import Tier
from frogzmq.streaming.tensor import StreamedTensor, digest_of, streams_of

DEFERRED = {
    "detach": lambda weight: weight.detach(),
    "data": lambda weight: weight.data,
    "transpose": lambda weight: weight.T,
    "slice": lambda weight: weight[3:40:2, 1],
    "reshape": lambda weight: weight.reshape(-1, 4),
    "chunk": lambda weight: weight.chunk(3)[1],
    "unbind": lambda weight: weight.unbind(1)[5],
    "bits": lambda weight: weight.view(torch.int32),
    "expand": lambda weight: weight[None].expand(2, -1, -1),
    "casts": lambda weight: weight.T.to(torch.bfloat16)[1:].to("cpu", torch.float64),
}
COMPUTED = {
    "clone": lambda weight: weight.clone().add_(1),
    "copy": lambda weight: weight.to("cpu", copy=True).add_(1),
    "contiguous": lambda weight: weight.T.contiguous(),
    "index": lambda weight: weight[torch.tensor([2, 0])],
    "concatenate": lambda weight: torch.cat([weight, weight]),
    "source of a copy": lambda weight: torch.zeros(WIDTH, WIDTH).copy_(weight),
    "item": lambda weight: torch.tensor(weight[1, 2].item()),
    "list": lambda weight: torch.tensor(weight.tolist()),
    "numpy": lambda weight: torch.tensor(weight.numpy()),
    "deepcopy": lambda weight: copy.deepcopy(weight).add_(1),
}
WRITES = {
    "in place": lambda weight: weight.mul_(2),
    "through data": lambda weight: weight.data.zero_(),
    "through a view": lambda weight: weight.T[0].fill_(1),
    "through a chunk": lambda weight: weight.chunk(2)[1].zero_(),
    "item": lambda weight: weight.__setitem__((0, 0), 1.0),
    "out": lambda weight: torch.ones(WIDTH, WIDTH, out=weight),
    "foreach": lambda weight: torch._foreach_add_([torch.ones(1), weight], 1),
    "copy": lambda weight: weight.copy_(weight + 1),
    "assignment": lambda weight: setattr(weight, "data", weight + 1),
    "assignment of another dtype": lambda weight: setattr(weight, "data", weight.clone().double()),
    "initialization": nn.init.normal_,
    "construction": lambda weight: type(weight)(weight + 1, requires_grad=False),
}


@pytest.fixture
def weight(path):
    return load_streamed(path).blocks[2].down.weight


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("name", [*DEFERRED, *COMPUTED])
def test_operation_returns_the_ordinary_result(weight, name, mode):
    operation = (DEFERRED | COMPUTED)[name]
    original = make_model().blocks[2].down.weight
    with mode():
        result, expected = operation(weight), operation(original)
        assert isinstance(result, StreamedTensor) == (name in DEFERRED)
        assert (weight.stream.waited_s == 0) == (name in DEFERRED)
        assert (result.shape, result.stride(), result.dtype) == (
            expected.shape,
            expected.stride(),
            expected.dtype,
        )
        assert torch.equal(result, expected)
        assert digest_of(result) == tensor_digest(expected)
    assert torch.equal(weight, original)


@pytest.mark.parametrize("name", WRITES)
def test_write_is_refused(weight, name):
    with pytest.raises(ConfigError, match="Cannot modify .* read-only.* raise max_memory"):
        WRITES[name](weight)
    assert torch.equal(weight, make_model().blocks[2].down.weight)


@pytest.mark.integration
@pytest.mark.parametrize("tiers", [[Tier.DISK], [Tier.DISK, Tier.DEVICE, Tier.RAM]])
@pytest.mark.parametrize("reentrant", [None, False, True])
@pytest.mark.parametrize("autocast", [False, True])
def test_consecutive_backward_passes_produce_the_ordinary_gradients(path, tiers, reentrant, autocast):
    streamed, ordinary = load_streamed(path, tiers), make_model()
    streamed.reentrant = ordinary.reentrant = reentrant
    for seed in range(3):
        with torch.autocast("cpu", enabled=autocast):
            torch.testing.assert_close(
                backward_pass(streamed, seed), backward_pass(ordinary, seed), atol=1e-6, rtol=0
            )


@torch.library.custom_op("streaming_test::project", mutates_args=())
def project(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return nn.functional.linear(x, weight).float()


project.register_autograd(
    lambda context, gradient: (gradient @ context.saved_tensors[0], None),
    setup_context=lambda ctx, inputs, output: ctx.save_for_backward(inputs[1]),
)


@pytest.mark.parametrize("autocast", [False, True])
def test_custom_operation_is_differentiated_and_autocast_as_usual(weight, autocast):
    outcomes = []
    for each in (weight, make_model().blocks[2].down.weight):
        x = make_input().requires_grad_()
        with torch.autocast("cpu", enabled=autocast):
            output = project(x, each)
        outcomes.append((output, *torch.autograd.grad(output.square().sum(), x)))
    torch.testing.assert_close(*outcomes, atol=1e-5, rtol=0)


def test_custom_operation_leaves_no_cast_without_a_gradient_in_the_autocast_cache(weight):
    x = make_input().requires_grad_()
    with torch.autocast("cpu"):
        project(x, weight)
        assert (x @ torch.ones(WIDTH, 1)).requires_grad


def test_model_can_be_cast_and_stays_streamed(path):
    streamed, ordinary = load_streamed(path).half().double().cpu(), make_model().half().double()
    weight = streamed.blocks[0].up.weight
    assert isinstance(weight, StreamedTensor)
    assert isinstance(weight, nn.Parameter)
    assert weight.digest() == tensor_digest(ordinary.blocks[0].up.weight)
    torch.testing.assert_close(backward_pass(streamed), backward_pass(ordinary))


def test_state_dict_loads_only_if_it_has_the_same_weights(path):
    streamed, ordinary = load_streamed(path), make_model()
    streamed.load_state_dict(streamed.state_dict())
    streamed.load_state_dict(ordinary.state_dict())
    assert streams_of(streamed)[0].bytes_read == 0
    ordinary.blocks[3].up.weight[0, 0] += 1
    with pytest.raises(RuntimeError, match="Cannot modify blocks.3.up.weight"):
        streamed.load_state_dict(ordinary.state_dict())
    ordinary.load_state_dict(streamed.state_dict())
    assert torch.equal(ordinary.blocks[3].up.weight, make_model().blocks[3].up.weight)


def test_training_a_streamed_weight_is_refused_in_the_backward_pass(path):
    model = load_streamed(path).requires_grad_(True)
    output = model(make_input())
    assert torch.allclose(output, make_model()(make_input()))
    with pytest.raises(ConfigError, match="Cannot train blocks.7.down.weight.* peft.get_peft_model"):
        output.sum().backward()


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (copy.deepcopy, "Cannot deepcopy .* disable_adapter"),
        (lambda model: torch.save(model, io.BytesIO()), "Cannot save or pickle .* Save only the adapter"),
        (lambda model: torch.save(model.state_dict(), io.BytesIO()), "Save only the adapter"),
        (lambda model: safetensors.torch.save(model.state_dict()), "Save only the adapter"),
        (lambda model: model.blocks[0].up.weight.data_ptr(), "has no address"),
        (lambda model: torch.from_dlpack(model.blocks[0].up.weight), "has no address"),
    ],
)
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")
def test_copying_or_saving_the_whole_model_is_refused(path, action, message):
    with pytest.raises(ConfigError, match=message):
        action(load_streamed(path))


@pytest.mark.parametrize("call", ["weight.mul_(2)", "torch.nn.init.zeros_(weight)", "weight.data_ptr()"])
def test_refusal_names_the_caller_and_blames_no_other_feature(weight, call):
    run = eval(f"lambda weight: {call}", {"__name__": "my_model", "torch": torch})
    with pytest.raises(ConfigError, match="The call came from my_model.<lambda>") as caught:
        run(weight)
    assert not re.search("PiSSA|init_lora_weights|Liger|merge|save", str(caught.value))


def test_refusal_names_liger_if_it_is_the_caller(weight):
    launch = eval("lambda weight: weight.data_ptr()", {"__name__": "liger_kernel.ops.swiglu"})
    with pytest.raises(ConfigError, match="has no address. Turn off Liger's kernels"):
        launch(weight)


def test_copy_of_one_block_has_ordinary_weights(path):
    block = copy.deepcopy(load_streamed(path).blocks[1]).requires_grad_(True)
    block(make_input()).sum().backward()
    assert type(block.up.weight) is nn.Parameter
    assert block.up.weight.grad is not None


def test_model_that_was_made_resident_can_be_copied(path):
    model = load_streamed(path)
    make_resident(model)
    assert not streams_of(model)
    torch.testing.assert_close(backward_pass(copy.deepcopy(model)), backward_pass(make_model()))


def test_printing_a_weight_does_not_read_it(weight):
    assert f"blocks.2.down.weight, [{WIDTH}, {WIDTH}], torch.float32" in repr(weight)
    assert weight.stream.waited_s == 0
