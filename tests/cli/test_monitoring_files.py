"""The Prometheus configuration in ``peers/monitoring/compose.yaml``."""

from __future__ import annotations

import http.client
import re
import shutil
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import pytest
from support.peers.processes import ROOT
from support.running.ports import free_port
from support.running.waiting import wait_until

pytestmark = pytest.mark.integration


def allowed_origin(port: int, origin: str) -> str | None:
    """Wait until Prometheus is ready, and return the CORS header that it sends to a page from ``origin``."""

    def query() -> http.client.HTTPResponse | None:
        with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as server:
            server.request("GET", "/api/v1/query?query=up", headers={"Origin": origin})
            response = server.getresponse()
            return response if response.status == 200 else None
        return None

    return wait_until(query, "Prometheus to become ready").getheader("Access-Control-Allow-Origin")


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs prometheus")
def test_other_web_pages_cannot_read_the_metrics(tmp_path: Path) -> None:
    compose = (ROOT / "peers/monitoring/compose.yaml").read_text()
    port = free_port()
    flags = [flag.replace("9090", str(port)) for flag in re.findall(r"- (--web\.\S+)", compose)]
    assert f"--web.listen-address=127.0.0.1:{port}" in flags
    (tmp_path / "empty.yml").touch()
    command = ["prometheus", "--config.file=empty.yml", "--storage.tsdb.path=data", *flags]
    with subprocess.Popen(command, cwd=tmp_path) as server:
        try:
            own_origin = f"http://127.0.0.1:{port}"
            for other_origin in (
                "https://example.com",
                f"{own_origin}.example.com",
                "http://127.0.0.1:1",
                "null",
            ):
                assert allowed_origin(port, other_origin) is None
            assert allowed_origin(port, own_origin) == own_origin
        finally:
            server.kill()
