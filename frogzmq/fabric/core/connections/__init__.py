"""Connections to other peers: dialing, liveness, route selection and flow control."""
