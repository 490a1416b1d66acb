"""A mock of the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import math
import re

import pytest

COMMIT = "c" * 40


class MockHub(list):
    """Serves each directory of ``root`` as ``org/NAME``. Its items are the whole files that it has sent.

    A name without an organization is redirected to ``org/NAME``, like that of a renamed repository.

    Attributes:
        requests: The requests that it has received.
        request_limit: The number of requests after which it answers with HTTP 429.
    """

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.requests = []
        self.request_limit = math.inf

    def answer(self, request):
        from huggingface_hub.utils import httpx

        self.requests.append(request)
        if len(self.requests) > self.request_limit:
            return httpx.Response(429, headers={"RateLimit": '"resolvers";r=0;t=300'})
        api, path = re.fullmatch(r"(/api/models|)(/.*)", request.url.path).groups()
        if not path.startswith("/org/"):
            return httpx.Response(307, headers={"Location": f"{api}/org{path}"})
        name, action, revision, file = re.fullmatch(r"/org/(\w+)(?:/(\w+)(?:/(\w+)/?(.*))?)?", path).groups()
        directory = self.root / name
        if name == "gated" or not directory.exists():
            return httpx.Response(
                401, headers={"X-Error-Code": "GatedRepo" if name == "gated" else "RepoNotFound"}
            )
        if revision not in (None, "main", COMMIT):
            return httpx.Response(404, headers={"X-Error-Code": "RevisionNotFound"})
        if api:
            paths = sorted(directory.iterdir())
            tree = [{"type": "file", "path": p.name, "size": p.stat().st_size, "oid": COMMIT} for p in paths]
            info = {"id": f"org/{name}", "sha": COMMIT, "siblings": [{"rfilename": p.name} for p in paths]}
            return httpx.Response(200, json=tree if action == "tree" else info)
        if not (directory / file).exists():
            return httpx.Response(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": COMMIT})
        content = (directory / file).read_bytes()
        headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha256(content).hexdigest()}
        if span := re.findall(r"\d+", request.headers.get("Range", "")):
            return httpx.Response(206, headers=headers, content=content[int(span[0]) : int(span[1]) + 1])
        if request.method == "GET":
            self.append(file)
        return httpx.Response(200, headers=headers, content=content)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Answer the Hub client's requests from ``tmp_path / "hub"``. Yields the ``MockHub``."""
    import huggingface_hub
    from huggingface_hub.utils import _http, httpx

    mock = MockHub(tmp_path / "hub")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    huggingface_hub.set_client_factory(
        lambda: httpx.Client(
            transport=httpx.MockTransport(mock.answer),
            follow_redirects=True,
            event_hooks={"request": [_http.hf_request_event_hook]},  # which enforces HF_HUB_OFFLINE
        )
    )
    yield mock
    huggingface_hub.set_client_factory(_http.default_client_factory)
