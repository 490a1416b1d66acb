"""Packing keeps every tensor's values, whatever its layout."""

import pytest
import torch

from frogzmq.devices.packing import pack, unpack

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.int64, torch.bool, torch.complex64])
def test_packed_tensors_keep_their_values_and_dtype_under_autocast(dtype):
    values = torch.arange(24).view(1, 2, 3, 4).to(dtype)
    tensors = [
        values.contiguous(memory_format=torch.channels_last),
        values[0, 1, 2, 3],
        values[:0],
        values.mT,
    ]
    with torch.autocast("cpu"):
        unpacked = unpack(pack(tensors, values.device), tensors)
    torch.testing.assert_close(unpacked, tensors, rtol=0, atol=0)
