"""Exchanging cached blocks with peers: remote reads, replicas and migration.

A *remote read* fetches a prefix for a waiting request, in one *stripe* of consecutive blocks from each peer. A *replica* is an
extra copy of a hot prefix. *Migration* moves a draining node's blocks to its *successor*. Read ``peer_reader.py`` first.
"""
