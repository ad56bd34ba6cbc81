"""Finds out which local (port, GID) pairs reach which of a peer's.

``table`` remembers the outcomes and decides what to test. ``survey`` tests many routes at once, and ``search`` runs the surveys
of one peer in the background. ``peers`` shares the tables among pools.
"""
