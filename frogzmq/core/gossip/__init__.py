"""Tables that all peers replicate, and cluster membership.

``anti_entropy``      the protocol that keeps all replicated tables equal
``hosts``             the known hosts as a replicated table
``members``           the member list, and which members monitor which
``member_table``      the member list as a replicated table; reuniting after a partition
``failure_detector``  probing members, and what follows from silence
``dissemination``     spreading claims about members as rumors
``swim``              these parts as one state machine without links, and with the links of a real peer
"""
