"""A worker installs from an HTTPS index exactly if its pip does."""

from __future__ import annotations

import datetime
import ipaddress
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from support.workers.environments import Worker, added, publish, write_files

from frogzmq.base.platform import IS_LINUX
from frogzmq.errors import ConfigError

pytestmark = pytest.mark.integration

# These hide the configuration of the machine that runs the tests.
DEFAULTS = {"index-url": "{https}", "no-index": "false"} | dict.fromkeys(
    ("extra-index-url", "find-links", "cert", "client-cert", "trusted-host", "constraint", "proxy"), ""
)
# pip's settings, the variables, and what is installed. The HTTPS index has version 2.
CASES = {
    "an unknown authority": ({"cert": "{other}"}, {}, []),
    "REQUESTS_CA_BUNDLE": ({}, {"REQUESTS_CA_BUNDLE": "{ca}"}, ["tools-2"]),
    "CURL_CA_BUNDLE": ({}, {"CURL_CA_BUNDLE": "{ca}"}, ["tools-2"]),
    "PIP_CERT": ({"cert": "{other}"}, {"PIP_CERT": "{ca}", "SSL_CERT_FILE": "{other}"}, ["tools-2"]),
    "client-cert": ({"index-url": "{mutual}", "cert": "{ca}", "client-cert": "{leaf}"}, {}, ["tools-2"]),
    "trusted-host": ({"trusted-host": "\n localhost\n 127.0.0.1"}, {}, ["tools-2"]),
    "extra-index-url": (
        {"cert": "{ca}", "index-url": "{old}", "extra-index-url": "{https}"},
        {},
        ["tools-2"],
    ),
    "a stale extra index": ({"index-url": "{old}", "extra-index-url": "{closed}"}, {}, ["tools-1"]),
    "find-links": ({"no-index": "yes", "find-links": "missing {wheels}"}, {}, ["tools-1"]),
}


def write_certificate(path, issuer=None):
    """Write a certificate with its key, and return both. Without an issuer, it is an authority."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={path.stem}")
    issuer_name, issuer_key = (issuer[0].subject, issuer[1]) if issuer else (name, key)
    now, day = datetime.datetime.now(datetime.timezone.utc), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.BasicConstraints(issuer is None, None), critical=True)
    addresses = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = builder.add_extension(addresses, critical=False).sign(issuer_key, SHA256())
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(certificate.public_bytes(Encoding.PEM) + secret)
    return certificate, key


@contextmanager
def serve(root, verify_mode):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(root / "leaf.pem")
    context.load_verify_locations(root / "ca.pem")
    context.verify_mode = verify_mode
    handler = partial(SimpleHTTPRequestHandler, directory=root / "new")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield f"https://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    root = tmp_path_factory.mktemp("indexes")
    publish(root / "old", "tools", "1")
    publish(root / "new", "tools", "2")
    write_certificate(root / "leaf.pem", write_certificate(root / "ca.pem"))
    write_certificate(root / "other.pem")
    places = {name: str(root / f"{name}.pem") for name in ("ca", "leaf", "other")}
    places |= {"old": (root / "old").as_uri(), "wheels": str(root / "old/tools")}
    with (
        serve(root, ssl.CERT_NONE) as https,
        serve(root, ssl.CERT_REQUIRED) as mutual,
        socket.socket() as closed,
    ):
        closed.bind(("127.0.0.1", 0))
        places["closed"] = f"http://127.0.0.1:{closed.getsockname()[1]}/simple"
        yield places | {"https": https, "mutual": mutual}


def configure(directory, places, settings, variables):
    worker = Worker(directory)
    lines = [f"{key} = {value}" for key, value in (DEFAULTS | settings).items()]
    text = "\n".join(["[global]", *lines, "[install]", *lines]).format(**places)
    write_files(worker.root, {"requirements.txt": "tools", "pip.conf": text})
    for name in ("UV_OFFLINE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"):
        worker.env.pop(name, None)
    worker.env |= {"PIP_CONFIG_FILE": str(worker.root / "pip.conf"), "NO_PROXY": "*", "UV_HTTP_RETRIES": "0"}
    worker.env |= {name: value.format(**places) for name, value in variables.items()}
    return worker


def chosen_by_pip(worker):
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-cache-dir"]
    command += ["--quiet", "--retries=0", "--dry-run", "--ignore-installed", "--report=-", "tools"]
    result = subprocess.run(command, env=worker.env, stdout=subprocess.PIPE, check=False)
    packages = [] if result.returncode else json.loads(result.stdout)["install"]
    return ["{name}-{version}".format(**package["metadata"]) for package in packages]


@pytest.mark.table("projects", in_ci=["an unknown authority", "PIP_CERT"])
@pytest.mark.parametrize("name", CASES)
def test_the_worker_installs_what_its_pip_does(tmp_path, places, name):
    settings, variables, expected = CASES[name]
    worker = configure(tmp_path, places, settings, variables)
    assert chosen_by_pip(worker) == expected
    if expected:
        assert added(worker.prepare()) == expected
    else:
        with pytest.raises(ConfigError, match="certificate"):
            worker.prepare()


@pytest.mark.skipif(not IS_LINUX, reason="Only Linux keeps its certificates in files.")
def test_the_systems_authorities_are_trusted(tmp_path, places, monkeypatch):
    paths = ssl.get_default_verify_paths()._replace(openssl_capath=os.path.dirname(places["ca"]))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    assert added(configure(tmp_path, places, {}, {}).prepare()) == ["tools-2"]


@pytest.mark.parametrize("text", ["index-url = '{old}'", "[[index]]\nurl = '{old}'"])
def test_uvs_indexes_take_precedence(tmp_path, places, text):
    worker = configure(tmp_path, places, {"cert": "{ca}", "extra-index-url": "{https}"}, {})
    write_files(tmp_path, {"chosen.toml": text.format(**places)})
    worker.env["UV_CONFIG_FILE"] = str(tmp_path / "chosen.toml")
    assert added(worker.prepare()) == ["tools-1"]


def test_an_outdated_copy_in_an_extra_index_does_not_hide_the_default_index(tmp_path, places):
    worker = configure(tmp_path, places, {"cert": "{ca}", "extra-index-url": "{old}"}, {})
    (worker.root / "requirements.txt").unlink()
    write_files(
        worker.root, {"pyproject.toml": '[project]\nname = "p"\nversion = "0"\ndependencies = ["tools"]'}
    )
    assert "tools-2" in added(worker.prepare())


def test_an_invalid_file_gets_a_warning(tmp_path, places):
    worker = configure(tmp_path, places, {"no-index": "perhaps"}, {"PIP_INDEX_URL": "{old}"})
    assert added(worker.prepare()) == ["tools-1"]
    assert any("pip's settings cannot be read" in message for message in worker.messages)
