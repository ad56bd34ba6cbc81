"""Connects the hand-off engine to the sidecar's pools and sockets. Read ``ranks`` first.

A *grant* lets a peer write some blocks of a pool, and a *push* is a transfer into a peer's grant. An *exchange* runs the hand-off
state machines of one rank. A *channel* carries hand-off messages, but no KV, from a rank or another sidecar.

``ranks`` runs an exchange (:mod:`kvferry.transfer.exchange`) for each rank that has a channel, and ``plane`` opens the exchange's
grants and starts its transfers. ``peers`` sends requests to other sidecars, and ``callers`` serves theirs. ``incoming`` and
``outgoing`` serve the RPCs for single grants and transfers, and ``data_port`` accepts all connections.
"""
