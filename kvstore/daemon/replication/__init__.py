"""Exchanging cached blocks with peers: remote reads, replicas and migration.

All of them move blocks in one way, the *pull*. Read its two halves first: ``puller`` and ``read_server``.

A *remote read* pulls a prefix or values for a waiting request, in one *stripe* of consecutive blocks from each peer. A *replica*
is an extra copy of a hot prefix. *Migration* moves a draining node's blocks to its *successor*. For those two, the source asks
the other node to pull.
"""
