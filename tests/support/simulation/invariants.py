"""The invariants of a peer's core and of its peer table, which the simulators check after events."""

from frogzmq.fabric.core.connections.contact import ATTACHED, MAX_PINGS, REACHABLE, Contact


def check_core(core):
    for group in core.groups.values():
        assert group.watermark not in group.completed_out_of_order
        for seq, op in group.ops.items():
            assert op.seq == seq
            if op.plan is not None:
                assert op.pieces_left >= 0
                assert op.local_chunks_left >= 0
                assert op.complete == (
                    op.pieces_left == op.local_chunks_left == len(op.hashes.unverified) == 0
                )


def check_table(table):
    links = table._dialer.links
    assert len(table.contacts) <= table.settings.max_peers
    for endpoint, owner in links.items():
        if endpoint != owner.endpoint:
            assert isinstance(owner, Contact)
            assert endpoint in owner.dialing.attempts or endpoint in owner.search.trials
    for peer, contact in table.contacts.items():
        assert contact.peer == peer
        endpoints = (contact.endpoint, *contact.dialing.attempts, *contact.search.trials)
        assert all(links[endpoint] is contact for endpoint in endpoints if endpoint)
        assert (contact.state in ATTACHED) == bool(contact.endpoint)
        assert not contact.endpoint or not contact.dialing.attempts or not contact.idle
        assert contact.state in REACHABLE or not contact.search.trials
        assert len(contact.pings) <= MAX_PINGS
        assert table._due(contact) >= contact.timer_at
