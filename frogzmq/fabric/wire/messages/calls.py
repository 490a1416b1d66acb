"""Calls: a request and a reply between two processes, which their peers forward."""

from __future__ import annotations

from typing import Annotated

from pydantic import ConfigDict, Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, Control, HexId, Name, RankJson, Text

CallBody = Annotated[bytes, Field(max_length=limits.CALL_BYTES)]
CallTimeout = Annotated[float, Field(ge=0, le=limits.CALL_TIMEOUT_S)]


class CallRequest(Control, kind=90):
    """Calls a service: a process on the receiving machine. It is retransmitted until the reply arrives."""

    number: U63  #: Unique among the calls of this instance of the sender.
    service: Name
    body: CallBody
    timeout_s: CallTimeout


class CallReply(Control, kind=91):
    """Reply to the ``CallRequest`` with the same ``number``. ``code`` is empty unless the call failed."""

    number: U63
    instance: Name  #: The instance of the peer that sent the request.
    body: CallBody = b""
    code: Name = ""
    text: Text = ""


class _CallJson(RankJson):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    req: U63


class Serve(_CallJson, kind=51):
    """Registers the sender as the provider of a service. The reply is a ``CallResult``."""

    service: Name


class StartCall(_CallJson, kind=52):
    """Calls a service on this or another machine. The reply is a ``CallResult``."""

    peer: HexId
    service: Name
    body: CallBody
    timeout_s: CallTimeout


class IncomingCall(_CallJson, kind=121):
    """A call to a service that the receiver provides. The reply is a ``FinishCall``."""

    peer: HexId  #: The caller's machine.
    service: Name
    body: CallBody


class FinishCall(_CallJson, kind=53):
    """A service's reply to an ``IncomingCall``. ``code`` is empty unless the call failed."""

    body: CallBody = b""
    code: Name = ""
    text: Text = ""


class CallResult(_CallJson, kind=122):
    """The outcome of a request. ``code`` is empty unless it failed."""

    body: CallBody = b""
    code: Name = ""
    text: Text = ""
