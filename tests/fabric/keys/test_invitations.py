"""Reusable invitations: their text, their files, the variables that name them, and the shared directory."""

from __future__ import annotations

import os
import sys
import time

import pytest
from support.cli.commands import frogzmq

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys import enrollment_directory
from frogzmq.fabric.keys.enrollment import _parse_hosts, enrollment_request
from frogzmq.fabric.keys.enrollment_directory import EnrollmentDirectory
from frogzmq.fabric.keys.invitations import (
    Invitation,
    make_invitation,
    parse_invitation,
    read_invitation,
    write_invitation,
)
from frogzmq.fabric.keys.keys import load_or_create, make_token, write_token
from frogzmq.fabric.wire.limits import ENROLLMENT_ADDRESSES

VALID = make_invitation(4e9)
HOSTS = {"FROGZMQ_ENROLL_HOSTS": "trainers"}
needs_mode_bits = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no mode bits")


def test_the_format_and_the_key_pair_never_change():
    text = "frogenroll-AQCUNXcAAAAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXWnaj"
    invitation = parse_invitation(text, "test")
    assert invitation == Invitation(2_000_000_000, bytes(range(24)))
    assert invitation.encode() == text
    assert invitation.key_pair().public == "xQ^[?&{Sh1nApd=I7uykK*Ai>IPcghB>cYv0gwlU"


def test_a_later_expiry_is_another_invitation():
    assert VALID._replace(expires_at=VALID.expires_at + 1).key_pair() != VALID.key_pair()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_is_read_as_shells_and_editors_save_it(tmp_path, encoding):
    path = tmp_path / "invitation"
    write_invitation(path, VALID)  # which makes the file private
    path.write_bytes(f'"{VALID.encode()}" \r\n'.encode(encoding))
    assert read_invitation(path) == VALID


@needs_mode_bits
def test_a_secret_is_read_as_kubernetes_mounts_it(tmp_path):
    version = tmp_path / "..2026_01_01"
    version.mkdir(mode=0o755)
    (version / "invitation").write_text(VALID.encode())
    (version / "invitation").chmod(0o444)
    (tmp_path / "..data").symlink_to(version.name)
    (tmp_path / "invitation").symlink_to("..data/invitation")
    assert read_invitation(tmp_path / "invitation") == VALID
    (version / "invitation").chmod(0o666)
    with pytest.raises(ConfigError, match="Other users can write"):
        read_invitation(tmp_path / "invitation")


@pytest.mark.parametrize(
    ("env", "message"),
    [
        (HOSTS, "set exactly one of"),
        (
            {"FROGZMQ_INVITATION": VALID.encode(), "FROGZMQ_INVITATION_FILE": "a"} | HOSTS,
            "set exactly one of",
        ),
        ({"FROGZMQ_INVITATION": VALID.encode()}, "no way to find the others"),
        ({"FROGZMQ_INVITATION": VALID.encode()[:-4]} | HOSTS, "not hold a complete"),
        ({"FROGZMQ_INVITATION": "pässword"} | HOSTS, "not hold a complete"),
        ({"FROGZMQ_INVITATION": make_invitation(1e9).encode()} | HOSTS, "expired on 2001"),
        ({"FROGZMQ_INVITATION": "~/invitation"} | HOSTS, "holds a path"),
        ({"FROGZMQ_INVITATION_FILE": "/missing"} | HOSTS, "Cannot read an invitation from .*missing"),
        ({"FROGZMQ_INVITATION_FILE": VALID.encode()} | HOSTS, "holds an invitation instead of a path"),
        (
            {"FROGZMQ_INVITATION": VALID.encode(), "FROGZMQ_ENROLL_HOSTS": "a:b"},
            "HOSTS: 'a:b' is not a valid",
        ),
    ],
)
def test_a_mistake_is_explained_without_the_secret(env, message):
    with pytest.raises(ConfigError, match=message) as raised:
        enrollment_request(env)
    assert VALID.encode()[20:40] not in str(raised.value)


def test_hosts_have_a_default_port():
    env = {"FROGZMQ_INVITATION": VALID.encode(), "FROGZMQ_ENROLL_HOSTS": "a, 10.0.0.1:7000,[fd00::1]\r"}
    assert enrollment_request(env).hosts == ["tcp://a:29651", "tcp://10.0.0.1:7000", "tcp://[fd00::1]:29651"]
    assert enrollment_request({"FROGZMQ_INVITATION": ""}) is None


@needs_mode_bits
def test_a_directory_that_others_can_write_is_refused(tmp_path):
    env = {"FROGZMQ_INVITATION": VALID.encode(), "FROGZMQ_ENROLL_DIR": str(tmp_path / "enroll")}
    enrollment_request(env)
    (tmp_path / "enroll").chmod(0o755)
    enrollment_request(env)
    (tmp_path / "enroll").chmod(0o775)
    with pytest.raises(ConfigError, match="Other users can write.*chmod 700"):
        enrollment_request(env)


def test_the_directory_lists_the_others_and_loses_only_stale_addresses(tmp_path):
    one, two, killed = (EnrollmentDirectory(tmp_path, letter * 16) for letter in "abc")
    killed.exchange(["tcp://10.0.0.3:3"])
    (tmp_path / "notes.txt").touch()
    for path in tmp_path.iterdir():
        os.utime(path, (0, time.time() - enrollment_directory.STALE_AFTER_S - 1))
    one.exchange(["tcp://10.0.0.1:1", "tcp://[fd00::1]:1"])
    assert two.exchange(["tcp://10.0.0.2:2"]) == {"tcp://10.0.0.1:1": "a" * 16, "tcp://[fd00::1]:1": "a" * 16}
    one.leave()
    two.leave()
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


def test_invite_needs_no_peer_and_replaces_a_private_file(tmp_path):
    path = tmp_path / "invitation"
    runtime = tmp_path / "runtime"
    printed = parse_invitation(frogzmq(runtime, "invite", "--reusable", "--for", "2h"), "stdout")
    assert printed.expires_at == pytest.approx(time.time() + 7200, abs=600)
    seen = set()
    for _ in range(2):
        assert frogzmq(runtime, "invite", "--reusable", "--output", str(path)) == ""
        seen.add(read_invitation(path))
    assert (len(seen), files.access_of(path).is_private, runtime.exists()) == (2, True, False)


def test_invite_keeps_other_files_and_needs_a_future_expiry(tmp_path):
    notes = tmp_path / "notes.txt"
    notes.write_text("results")
    assert "is not an invitation" in frogzmq(tmp_path, "invite", "--reusable", "--output", str(notes), code=2)
    assert notes.read_text() == "results"
    assert "would expire at once" in frogzmq(tmp_path, "invite", "--reusable", "--for", "0d", code=2)


def test_the_two_kinds_of_invitation_are_distinguished(tmp_path):
    token = write_token(make_token(load_or_create(tmp_path).public, []))
    with pytest.raises(ConfigError, match="starts with 'frogenroll-'.*invite --reusable"):
        enrollment_request({"FROGZMQ_INVITATION": token} | HOSTS)
    assert "does not pair machines" in frogzmq(tmp_path, "join", VALID.encode(), code=2)
    assert "needs --reusable" in frogzmq(tmp_path, "invite", "--output", "file", code=2)


def test_printed_invitation_omits_its_secret():
    invitation = make_invitation(1000)
    assert str(invitation) == repr(invitation) == "Invitation(expires_at=1000)"


def test_directory_that_cannot_be_created_is_refused_with_the_remedy(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"Cannot leave this machine's address .* Set FROGZMQ_ENROLL_DIR"):
        enrollment_directory.prepare_directory(tmp_path / "file" / "addresses")


def test_number_of_enrollment_hosts_is_limited():
    hosts = [f"host{number}" for number in range(ENROLLMENT_ADDRESSES + 1)]
    assert len(_parse_hosts(",".join(hosts[1:]))) == ENROLLMENT_ADDRESSES
    with pytest.raises(ConfigError, match="at most"):
        _parse_hosts(",".join(hosts))
