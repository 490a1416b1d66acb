"""A ``TensorDataset`` is indexed directly, and must give the same batches as a DataLoader."""

from contextlib import closing

import pytest
import torch
from torch.utils.data import TensorDataset, default_collate

from frogzmq.team.data.base import BatchRequest
from frogzmq.team.data.sources import make_source

IMAGES = torch.arange(10 * 3 * 2 * 2.0).view(10, 3, 2, 2)
REQUEST = BatchRequest(1, [(1, 3), (6, 9)], 0)


class Doubled(TensorDataset):
    def __getitem__(self, index):
        return tuple(2 * each for each in super().__getitem__(index))


@pytest.mark.parametrize(
    "dataset",
    [
        TensorDataset(IMAGES, torch.arange(10)),
        TensorDataset(IMAGES.to(torch.uint16)),
        TensorDataset(IMAGES.to(memory_format=torch.channels_last)),
        Doubled(IMAGES),
    ],
)
def test_batches_equal_those_of_a_dataloader(dataset):
    with closing(make_source(dataset, 0, True, {})) as source:
        batch = source.load(REQUEST, iter(()))
        expected = default_collate([dataset[index] for index in source.indices(1, REQUEST.spans)])
    assert type(batch) is type(expected)
    torch.testing.assert_close(batch, expected, rtol=0, atol=0, check_stride=True)


def test_a_batch_is_a_copy_of_the_current_tensors():
    dataset = TensorDataset(torch.ones(10))
    with closing(make_source(dataset, 0, False, {})) as source:
        source.load(REQUEST, iter(()))[0].zero_()
        dataset.tensors = (dataset.tensors[0] + 1,)
        assert source.load(REQUEST, iter(()))[0].tolist() == [2] * 5


def test_collate_fn_is_used():
    with closing(make_source(TensorDataset(IMAGES), 0, False, {"collate_fn": len})) as source:
        assert source.load(REQUEST, iter(())) == 5
