"""Members compare augmented datasets and streams with each other, and with their checkpoint."""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from support.team.members import note

from frogzmq import Checkpoint, Team
from frogzmq.fabric.wire.team import Setup
from frogzmq.hooks import QuantizedState
from frogzmq.team.data.labels import encode_labels
from frogzmq.team.data.sources import make_source
from frogzmq.team.protocol.samples import LIKELY_CAUSES, NOT_COMPARED, have_same_samples
from frogzmq.team.protocol.setups import make_setup

pytestmark = pytest.mark.torch

ROWS = torch.randn(400, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
CHANGED = "the training data has changed since step 13"


@dataclass
class Pictures:
    """Two directories of augmented pictures, one for each class."""

    classes: tuple = (0, 1)
    listing_seed: int = 0  # determines the order of the files in a directory
    own_generator: random.Random | None = None
    root: str = "/data"

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        directory, number = divmod(index, 200)
        row = 200 * directory + np.random.RandomState(self.listing_seed).permutation(200)[number]
        noise = (self.own_generator or random).random()
        return {"x": ROWS[row] + noise, "labels": self.classes[directory], "path": f"{self.root}/{row}.png"}


@dataclass
class Stream:
    shuffle_seed: int = 0
    shuffled_from: int = 0
    offset: float = 0.0
    label_type: type = int
    iterations: int = 0

    def __iter__(self):
        self.iterations += 1
        shuffled = list(range(self.shuffled_from, len(ROWS)))
        random.Random(self.shuffle_seed).shuffle(shuffled)
        for row in [*range(self.shuffled_from), *shuffled]:
            yield {"x": ROWS[row] + self.offset, "labels": self.label_type(row % 5)}


def make_model():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 5).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def loss_of(model, batch):
    return torch.nn.functional.cross_entropy(model(batch["x"]), batch["labels"].long())


def train(dataset, steps=None, **options):
    model, optimizer = make_model()
    team = Team(model, optimizer, job="data", **options)
    for batch in team.batches(dataset, 40, steps=steps):
        team.backward(loss_of(model, batch))
        note(team.global_indices)
        optimizer.step()
        optimizer.zero_grad()
    return model.weight.detach()


def probe(dataset):
    with closing(make_source(dataset, 0, False, {})) as source:
        return source.probe()


@pytest.mark.parametrize("generator", [None, random.Random(1)], ids=["global generator", "own generator"])
def test_other_labels_are_refused_despite_augmentation(scripted, generator):
    (first,) = scripted.start(partial(train, Pictures(own_generator=generator)))
    scripted.run_to(2)
    other = scripted.join(partial(train, Pictures(classes=(1, 0), own_generator=generator)))
    assert "the data differs in dataset[i]['labels']" in other.error
    assert LIKELY_CAUSES in other.error
    scripted.finish()
    assert first.error is None


def test_other_pictures_with_the_same_labels_are_refused(scripted):
    (first,) = scripted.start(partial(train, Pictures()))
    scripted.run_to(2)
    other = scripted.join(partial(train, Pictures(listing_seed=1)))
    assert "the data differs in dataset[i]['x']" in other.error
    scripted.finish()
    assert first.error is None


@pytest.mark.parametrize(
    "datasets",
    [
        [Pictures(), Pictures(root="/mnt/copy")],
        [Pictures(own_generator=random.Random(seed)) for seed in range(2)],
        [Stream(), Stream(offset=0.5)],
    ],
    ids=["paths", "own generators", "augmented stream"],
)
def test_data_that_may_differ_is_accepted_in_silence(scripted, datasets):
    first, second = scripted.run(*(partial(train, dataset) for dataset in datasets))
    assert torch.equal(first.value, second.value)
    assert "Warning" not in first.log + second.log
    assert NOT_COMPARED not in first.log + second.log


class RandomPairs(Pictures):
    def __getitem__(self, index):
        return super().__getitem__(self.own_generator.randrange(len(self)))


@pytest.mark.parametrize("dataset", [RandomPairs(own_generator=random.Random(0)), Stream(label_type=float)])
def test_the_team_says_once_that_nothing_could_be_compared(scripted, dataset):
    (first,) = scripted.start(partial(train, dataset))
    scripted.run_to(2)
    assert NOT_COMPARED not in first.log
    second = scripted.join(partial(train, dataset))
    scripted.run_to(5)
    third = scripted.join(partial(train, dataset))
    scripted.finish()
    assert (first.log + second.log + third.log).count(NOT_COMPARED) == 1


@pytest.mark.parametrize("joins_at", [1, 6])
def test_a_member_with_another_stream_is_refused_before_its_gradient_counts(scripted, joins_at):
    first, second = scripted.start(partial(train, Stream()), partial(train, Stream()))
    scripted.run_to(joins_at)
    other = scripted.join(partial(train, Stream(shuffle_seed=1)))
    scripted.finish()
    assert "yields other labels or token ids" in other.error
    assert LIKELY_CAUSES in other.error
    assert sorted(position for step in first.notes for position in step) == list(range(len(ROWS)))
    samples = list(Stream())
    model, optimizer = make_model()
    for step in first.notes:
        loss_of(model, torch.utils.data.default_collate([samples[position] for position in step])).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close([first.value, second.value], [model.weight] * 2)


@pytest.mark.parametrize("exchange", [None, QuantizedState(bits=8)], ids=["exact", "quantized"])
@pytest.mark.parametrize("shuffled_from", [0, 300])
def test_of_two_streams_that_begin_together_one_is_refused(scripted, shuffled_from, exchange):
    scripts = [partial(train, Stream(seed, shuffled_from), exchange=exchange) for seed in range(2)]
    (error,) = filter(None, [member.error for member in scripted.run(*scripts)])
    assert "yields other labels or token ids" in error


def test_the_comparison_does_not_read_a_stream_again(scripted):
    def count_iterations():
        stream = Stream()
        train(stream)
        return stream.iterations

    assert [member.value for member in scripted.run(count_iterations, count_iterations)] == [1, 1]


@pytest.mark.parametrize(
    ("original", "changed"),
    [
        (Pictures(), Pictures(classes=(1, 0))),
        (Pictures(), Pictures(listing_seed=1)),
        (Stream(), Stream(shuffle_seed=1)),
    ],
    ids=["labels", "pictures", "stream"],
)
def test_a_resume_is_refused_only_if_the_samples_have_changed(scripted, tmp_path, original, changed):
    first_step = 0
    for stop in (3, 10, 13):  # an epoch has 10
        (member,) = scripted.start(partial(train, original, 16, checkpoint=tmp_path))
        scripted.run_to(stop - 1)
        scripted.request_stop()
        scripted.finish()
        assert len(member.notes) == stop - first_step
        first_step = stop
    (member,) = scripted.run(partial(train, changed, 16, checkpoint=tmp_path))
    assert CHANGED in member.error
    assert Checkpoint(tmp_path).load().position.step == 13
    (member,) = scripted.run(partial(train, changed, 16, checkpoint=tmp_path, resume="always"))
    assert len(member.notes) == 3


def test_fingerprints_of_whole_samples_are_not_compared_with_those_of_fields():
    fields = probe(Pictures())
    whole = probe([Pictures()[index] for index in range(len(ROWS))])
    assert whole.stable
    assert have_same_samples(
        Setup(probe=whole.stable), Setup(probe=fields.stable, augmented=fields.augmented)
    )


def test_a_sample_with_many_fields_fits_into_a_setup():
    class Wide(Pictures):
        def __getitem__(self, index):
            columns = {f"{number} {'long' * 100}": ROWS[index] for number in range(30)}
            return torch.rand(3), columns | {"the_class_label": index % 2}

    fields = probe(Wide())
    setup = make_setup({"lr": "1"}, fields.stable, 0, augmented=fields.augmented)
    assert setup.settings == {"lr": "1"}
    assert "dataset[i][1]['the_class_label'] (compared in 16 samples)" in setup.probe


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ({"input_ids": [5, 6], "attention_mask": [1, 1], "read_at": 17}, b"5,6,"),
        ({"chosen_input_ids": torch.tensor([[5, 6]]), "label": "cat"}, b"5,6,'cat'"),
        ((torch.rand(3), np.int64(4), 4711), b"4,"),
        ([torch.rand(3), torch.tensor(4)], b"4,"),
        ([5, 6, 7], b"5,6,7,"),
        (np.array([5, 6], np.int32), b"5,6,"),
        ((np.ones(9, np.int16), 0.5), b""),  # audio, and a measurement
        ({"labels": torch.ones(4, 4, dtype=torch.int64)}, b""),  # a segmentation mask
        ({"text": "a sentence", "labels": None}, b""),
    ],
)
def test_only_the_labels_and_token_ids_of_a_stream_are_compared(sample, expected):
    assert encode_labels(sample) == expected
