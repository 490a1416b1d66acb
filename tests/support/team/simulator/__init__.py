"""Runs the state machines of a team's members in virtual time, under seeded faults.

The machines, the batch planner and the schedule are the production code. Peers, collectives and the training
loop are modeled: a state is a chain of step records instead of tensors.
"""
