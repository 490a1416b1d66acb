"""Authentication of requests and instructions, with a peer that is not trusted."""

import pytest

from frogzmq.errors import ConfigError, IntegrityError, WireError
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.wire.launch import JobSpec, StatusRequest, StopInstruction, WorkerStatus
from frogzmq.fleet.remote import channel, sealing

STOP = StopInstruction(id="0" * 32)


@pytest.fixture
def keys(tmp_path):
    return {name: load_or_create(tmp_path / name) for name in ("laptop", "worker", "other")}


class Wire:
    """Stands in for the peers between a launcher and a worker, and records what they could see."""

    def __init__(self, keys):
        self.now = 1000.0
        self.senders = []
        self.seen = []
        self.caller = peer_id_of(keys["laptop"].public)
        self.endpoint = channel.WorkerEndpoint(keys["worker"], self.handle, lambda: self.now)
        self.channel = channel.WorkerChannel(self, keys["laptop"])
        self.worker = keys["worker"].public

    def handle(self, sender, request):
        self.senders.append(sender)
        return WorkerStatus(name="secret name", jobs=[])

    def call(self, peer, service, body, timeout_s):
        self.seen.append((body, self.endpoint(self.caller, body)))
        return self.seen[-1][1]

    def status(self):
        return self.channel.request(self.worker, StatusRequest(), WorkerStatus, 10)


def test_a_request_runs_once_and_is_encrypted(keys):
    wire = Wire(keys)
    assert wire.status().name == "secret name"
    assert wire.senders == [keys["laptop"].public]
    request, reply = wire.seen[-1]
    assert b"status" not in request
    assert b"secret" not in reply
    for delay_s in (0, 61, 61, 1e6):
        wire.now += delay_s
        wire.endpoint(wire.caller, request)
    channel.WorkerEndpoint(keys["worker"], wire.handle)(wire.caller, request)  # a restarted worker
    assert len(wire.senders) == 1
    wire.status()
    assert len(wire.senders) == 2


def test_another_key_cannot_use_the_identity_of_the_launcher(keys):
    wire = Wire(keys)
    wire.channel = channel.WorkerChannel(wire, keys["other"]._replace(public=keys["laptop"].public))
    with pytest.raises(IntegrityError, match="could not be authenticated"):
        wire.status()
    for body in (b"", b"\xff" * 100, b"#" * 100, b"0" * 100):
        with pytest.raises(IntegrityError):
            wire.endpoint(peer_id_of(body[:40].decode("ascii", "replace")), body)
    assert wire.senders == []


def test_an_old_reply_is_rejected(keys):
    wire = Wire(keys)
    wire.status()
    wire.call = lambda *_: wire.seen[-1][1]
    with pytest.raises(IntegrityError):
        wire.status()


def test_a_refusal_reaches_the_sender(keys):
    def refuse(sender, request):
        raise ConfigError("Not allowed.")

    wire = Wire(keys)
    wire.endpoint = channel.WorkerEndpoint(keys["worker"], refuse)
    with pytest.raises(ConfigError, match="Not allowed"):
        wire.status()


def test_only_recipients_can_open_an_instruction(keys):
    sealed = sealing.seal_instruction(keys["laptop"], [keys["worker"].public], STOP)
    assert sealing.open_instruction(keys["worker"], sealed, StopInstruction) == STOP
    with pytest.raises(IntegrityError, match="not addressed"):
        sealing.open_instruction(keys["other"], sealed, StopInstruction)
    with pytest.raises(WireError, match="not a valid instruction to launch"):
        sealing.open_instruction(keys["worker"], sealed, JobSpec)


def test_a_recipient_cannot_change_or_forge_an_instruction(keys):
    laptop, worker, other = keys.values()
    sealed = sealing.seal_instruction(laptop, [worker.public, other.public], STOP)
    key = sealing.unseal(other, laptop.public, b"order", sealed.grants[peer_id_of(other.public)])[:32]
    changed = StopInstruction(id="1" * 32).model_dump_json().encode()
    ciphertext = sealing.ChaCha20Poly1305(key).encrypt(bytes(12), changed, None)
    with pytest.raises(IntegrityError, match="modified"):
        sealing.open_instruction(
            worker, sealed.model_copy(update={"ciphertext": ciphertext}), StopInstruction
        )
    forged = sealing.seal_instruction(other, [worker.public], STOP).model_copy(
        update={"sender": laptop.public}
    )
    with pytest.raises(IntegrityError, match="could not be authenticated"):
        sealing.open_instruction(worker, forged, StopInstruction)
