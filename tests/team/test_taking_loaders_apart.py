"""The integrations honor the settings of a script's ``DataLoader``, or warn that they do not."""

from __future__ import annotations

import pytest
import torch
from support.team.loops import ROWS, Stream
from torch.utils.data import DataLoader

from frogzmq import ConfigError
from frogzmq.integrations import loaders
from frogzmq.team.data.sources import make_source

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("dataset", "options", "warning"),
    [
        (ROWS, {"shuffle": True, "num_workers": 1}, None),
        (ROWS, {"shuffle": True, "generator": torch.Generator()}, "generator has no effect"),
        (Stream(), {}, None),
        (Stream(), {"num_workers": 1}, "num_workers has no effect"),
    ],
)
def test_only_a_setting_without_effect_gets_a_warning(monkeypatch, dataset, options, warning):
    logged = []
    monkeypatch.setattr(loaders.logger, "warning", lambda text, *args: logged.append(text % args))
    loaders.take_apart(DataLoader(dataset, 4, **options), "caller")
    assert [warning in text for text in logged] == ([True] if warning else [])


def test_drop_last_shortens_a_stream_without_a_length():
    parts = loaders.take_apart(DataLoader(Stream(), 10, drop_last=True), "caller")
    assert [row[2] for row in parts.dataset] == list(range(40))


def test_a_loader_without_batches_is_refused():
    with pytest.raises(ConfigError, match="Pass batch_size or a batch_sampler"):
        loaders.take_apart(DataLoader(ROWS, None), "caller")


def test_drop_last_passes_the_epoch_to_a_stream():
    epochs = []
    stream = Stream()
    stream.set_epoch = epochs.append
    loaders.take_apart(DataLoader(stream, 10, drop_last=True), "caller").dataset.set_epoch(3)
    assert epochs == [3]


@pytest.mark.parametrize("persistent", [False, True])
def test_persistent_workers_reaches_the_teams_loader(persistent):
    parts = loaders.take_apart(DataLoader(ROWS, 4, num_workers=1, persistent_workers=persistent), "caller")
    options = dict(parts.options)
    source = make_source(parts.dataset, 0, options.pop("shuffle"), options)
    assert source.prefetches_across_epochs is persistent
