"""Finds out which local RDMA ports can reach which ports of a peer.

A *route* joins a local (port, GID) pair to one of the peer's. A *trial* tests one route with an RDMA write, and a *survey* is a
handshake with the peer that runs many trials. A route is *proven* if the latest trial or real connection over it worked.

Read ``table`` first: it remembers the results and decides what to test. ``survey`` runs one survey, and ``search`` runs a peer's
surveys in the background. ``peers`` shares the results among the sidecar's KV pools.

Ports without a route are tested again and again, because a switch that recovers sends no event.
"""
