"""What the transport remembers about connections that fail to authenticate."""

from types import SimpleNamespace

from frogzmq.fabric.daemon.transport.transport import Transport


def test_repeated_trials_of_an_address_leave_no_entries():
    transport = SimpleNamespace(_auth_failing_since={})
    address = "tcp://192.168.1.2:7000"
    for endpoint in (address, f"{address}#1", f"{address}#2"):
        Transport._log_auth_failure(transport, endpoint, "wrong key")
    assert list(transport._auth_failing_since) == [address]
