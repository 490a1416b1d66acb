"""A mock of the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import re

import pytest


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Answer the Hub client's requests from ``tmp_path / "hub"``. Yields the whole files that it has sent."""
    import huggingface_hub
    from huggingface_hub.utils import _http, httpx

    commit, sent = "c" * 40, []

    def answer(request):
        match = re.fullmatch(r"(/api/models)?/org/(\w+)(?:/(\w+)(?:/(\w+)/?(.*))?)?", request.url.path)
        is_api, name, action, revision, file = match.groups()
        directory = tmp_path / "hub" / name
        if name == "gated" or not directory.exists():
            return httpx.Response(
                401, headers={"X-Error-Code": "GatedRepo" if name == "gated" else "RepoNotFound"}
            )
        if revision not in (None, "main", commit):
            return httpx.Response(404, headers={"X-Error-Code": "RevisionNotFound"})
        if is_api:
            paths = sorted(directory.iterdir())
            tree = [{"type": "file", "path": p.name, "size": p.stat().st_size, "oid": commit} for p in paths]
            info = {"id": f"org/{name}", "sha": commit, "siblings": [{"rfilename": p.name} for p in paths]}
            return httpx.Response(200, json=tree if action == "tree" else info)
        if not (directory / file).exists():
            return httpx.Response(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        content = (directory / file).read_bytes()
        headers = {"X-Repo-Commit": commit, "ETag": hashlib.sha256(content).hexdigest()}
        if span := re.findall(r"\d+", request.headers.get("Range", "")):
            return httpx.Response(206, headers=headers, content=content[int(span[0]) : int(span[1]) + 1])
        sent.extend([file] * (request.method == "GET"))
        return httpx.Response(200, headers=headers, content=content)

    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    huggingface_hub.set_client_factory(lambda: httpx.Client(transport=httpx.MockTransport(answer)))
    yield sent
    huggingface_hub.set_client_factory(_http.default_client_factory)
