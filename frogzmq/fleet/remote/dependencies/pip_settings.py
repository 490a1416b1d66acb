"""Finds the indexes and certificates that the worker's pip would use, because uv reads none of them."""

from __future__ import annotations

import json
import os
import re
import ssl
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit

from frogzmq.base.platform import IS_LINUX
from frogzmq.fabric.config import auxiliary_environment
from frogzmq.fleet.remote.dependencies.local_indexes import uv_indexes
from frogzmq.fleet.remote.dependencies.requirements import Requirements

# `pip config list` does not show which of several files takes precedence, so this asks pip's parser.
_PRINT_OPTIONS = """
import json
from pip._internal.commands import create_command
print(json.dumps(vars(create_command("install").parse_args([])[0]), default=str))
"""
_CA_VARIABLES = ("PIP_CERT", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR")
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def from_files(wanted: Requirements, env: Mapping[str, str], log: Callable[[str], None]) -> dict[str, str]:
    """Return pip's configuration as ``PIP_*`` variables, except where uv's settings take precedence."""
    if env.get("PIP_CONFIG_FILE") == os.devnull:
        return {}
    command = [sys.executable, "-c", _PRINT_OPTIONS]
    try:
        output = subprocess.check_output(command, cwd=sys.prefix, env=auxiliary_environment(env), timeout=60)
    except subprocess.SubprocessError:
        log("Warning: pip's settings cannot be read. Check `python -m pip install --help` on the worker.")
        return {}
    options = json.loads(output.splitlines()[-1])
    links = map(os.path.expanduser, options["find_links"])
    settings = {
        "PIP_CERT": options["cert"],
        "PIP_CLIENT_CERT": options["client_cert"],
        "PIP_TRUSTED_HOST": " ".join(options["trusted_hosts"]),
        "PIP_FIND_LINKS": " ".join(link for link in links if "://" in link or os.path.exists(link)),
    }
    indexes = uv_indexes(wanted, env)
    if not any(index.get("default") for index in indexes):
        settings["PIP_INDEX_URL"] = options["index_url"]
    if all(index.get("explicit") for index in indexes):
        settings["PIP_EXTRA_INDEX_URL"] = " ".join(options["extra_index_urls"])
        settings["PIP_NO_INDEX"] = str(options["no_index"])
        has_strategy = env.get("UV_INDEX_STRATEGY") or "index-strategy" in wanted.settings
        if options["extra_index_urls"] and not env.get("PIP_EXTRA_INDEX_URL") and not has_strategy:
            settings["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # an extra index may have outdated copies
    return {name: value for name, value in settings.items() if value}


def without_unreachable(env: Mapping[str, str], output: str) -> dict[str, str] | None:
    """Drop the extra indexes to which uv could not connect, as pip does. Return None if there are none."""
    failed = re.findall(r"errorsendingrequestforurl\((.*?)\)", re.sub(r"[\s│]", "", output))
    servers = {urlsplit(url).netloc for url in failed}
    urls = env.get("PIP_EXTRA_INDEX_URL", "").split()
    kept = [url for url in urls if urlsplit(url).netloc.rpartition("@")[2] not in servers]
    return None if kept == urls else {**env, "PIP_EXTRA_INDEX_URL": " ".join(kept)}


def certificates(env: Mapping[str, str], bundle: Path) -> dict[str, str]:
    """Return the variables with which uv trusts what pip does. uv takes one ``bundle``, which this writes."""
    sources = [path for name in _CA_VARIABLES for path in env.get(name, "").split(os.pathsep) if path]
    if not sources and not IS_LINUX:  # the system's certificates are not in files
        return {"UV_NATIVE_TLS": "1", "UV_SYSTEM_CERTS": "1"}
    system = ssl.get_default_verify_paths()
    sources += [system.openssl_cafile, system.openssl_capath, "/etc/ssl/certs"]
    for pip in metadata.distributions(name="pip"):  # importing pip would break setuptools in this process
        sources.append(str(pip.locate_file("pip/_vendor/certifi/cacert.pem")))
    found = set()
    for source in map(os.path.expanduser, sources):
        for path in Path(source).glob("*") if os.path.isdir(source) else [Path(source)]:
            with suppress(OSError):
                found.update(_CERTIFICATE.findall(path.read_bytes()))
    bundle.write_bytes(b"\n".join(sorted(found)))
    return {"SSL_CERT_FILE": os.path.abspath(bundle)}
