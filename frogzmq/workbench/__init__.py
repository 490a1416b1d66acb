"""Tools for testing and measuring frogzmq.

``lab``         an emulated network testbed on one Linux machine
``bench``       benchmarks of collectives, on this machine or in a lab
``campaign``    repeated training runs that compare frogzmq with Gloo in a lab
``faults``      fault-injection tests of ``Team`` in a lab
``simulator``   discrete-event simulations of peers on a virtual clock
"""
