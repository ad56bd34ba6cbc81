"""Finds out which local (port, GID) pairs reach which of a peer's.

``table`` remembers the outcomes and decides what to test. ``survey`` tests many routes at once, and ``search`` runs the surveys
of one peer in the background. ``peers`` shares the tables among pools.

Read ``table`` first. A *route* joins a local (port, GID) pair to one of the peer's. A *trial* tests one route with an RDMA write,
and a *survey* is a handshake that runs many trials. A route is *proven* if its latest test or rail worked.
"""
