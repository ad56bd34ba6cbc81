"""Adapters between the request state machine and the protocol of each engine."""
