"""Reads the environment variables that enroll a machine with a reusable invitation."""

from __future__ import annotations

import os
from collections.abc import Mapping

from frogzmq.base.files import expand_path
from frogzmq.errors import ConfigError
from frogzmq.fabric.addresses import ENROLLMENT_PORT, as_endpoint
from frogzmq.fabric.keys.enrollment_directory import prepare_directory
from frogzmq.fabric.keys.invitations import (
    CREATE_ADVICE,
    INVITATION_PREFIX,
    parse_invitation,
    read_invitation,
)
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.pairing import Enroll

_VARIABLES = ("FROGZMQ_INVITATION", "FROGZMQ_INVITATION_FILE", "FROGZMQ_ENROLL_DIR", "FROGZMQ_ENROLL_HOSTS")


def is_enrolling(env: Mapping[str, str]) -> bool:
    return any(env.get(name, "").strip() for name in _VARIABLES)


def enrollment_request(env: Mapping[str, str]) -> Enroll | None:
    """Return the request that the variables describe, or None if none of them is set.

    Raises:
        ConfigError: If a variable is missing or invalid, or if the invitation has expired.
    """
    if not is_enrolling(env):
        return None
    text, file, directory, hosts = (env.get(name, "").strip() for name in _VARIABLES)
    if bool(text) == bool(file):
        raise ConfigError(
            "To enroll this machine, set exactly one of FROGZMQ_INVITATION_FILE and FROGZMQ_INVITATION to a "
            f"reusable invitation. {CREATE_ADVICE}"
        )
    if not directory and not hosts:
        raise ConfigError(
            "This machine has an invitation, but no way to find the others. Set FROGZMQ_ENROLL_DIR to a "
            "directory that they share, or FROGZMQ_ENROLL_HOSTS to a DNS name or a list of addresses."
        )
    if file.startswith(INVITATION_PREFIX):
        raise ConfigError(
            "FROGZMQ_INVITATION_FILE holds an invitation instead of a path. Use FROGZMQ_INVITATION for that."
        )
    if "/" in text:
        raise ConfigError("FROGZMQ_INVITATION holds a path. Use FROGZMQ_INVITATION_FILE for that.")
    if file:
        path = expand_path(file, env, "FROGZMQ_INVITATION_FILE").absolute()
        file, invitation = os.fspath(path), read_invitation(path)
    else:
        invitation = parse_invitation(text, "FROGZMQ_INVITATION")
        text = invitation.encode()
    if invitation.has_expired:
        raise ConfigError(
            f"The invitation in {file or 'FROGZMQ_INVITATION'} expired on {invitation.expiry_text}, so this "
            "machine cannot enroll. Give all machines a new one from `frogzmq invite --reusable`."
        )
    if directory:
        path = expand_path(directory, env, "FROGZMQ_ENROLL_DIR").absolute()
        prepare_directory(path)
        directory = os.fspath(path)
    return Enroll(invitation=text, invitation_file=file, directory=directory, hosts=_parse_hosts(hosts))


def _parse_hosts(text: str) -> list[str]:
    try:
        hosts = [as_endpoint(host, ENROLLMENT_PORT) for host in text.replace(",", " ").split()]
    except ConfigError as error:
        raise ConfigError(f"FROGZMQ_ENROLL_HOSTS: {error}") from None
    if len(hosts) > limits.ENROLLMENT_ADDRESSES or any(len(host) > limits.ENDPOINT_CHARS for host in hosts):
        raise ConfigError(
            f"FROGZMQ_ENROLL_HOSTS: List at most {limits.ENROLLMENT_ADDRESSES} hosts, separated by commas."
        )
    return hosts
