"""Sets of records that all peers share, and the first of them: who is in the swarm.

``record_set``        what the three sets have in common: members, participants of jobs, known hosts
``members``           the member list, and who watches whom
``failure_detector``  who is asked whether it lives, and what follows from silence
``dissemination``     claims about members are passed on; lists that differ are compared (anti-entropy)
``swim``              these parts as one machine without links, and with the links of a real peer
"""
