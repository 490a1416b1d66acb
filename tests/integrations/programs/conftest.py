from __future__ import annotations

from contextlib import ExitStack, closing

import pytest
from support.frameworks.hooked import Launch
from support.peers.processes import Fleet


@pytest.fixture(scope="module")
def runtime(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("run")) as fleet:
        yield fleet.start().runtime_dir


@pytest.fixture
def frogzmq(runtime, tmp_path):
    """Return a function that starts a command in the test's directory."""
    with ExitStack() as stack:
        yield lambda *words, **env: stack.enter_context(closing(Launch(runtime, tmp_path, *words, **env)))
