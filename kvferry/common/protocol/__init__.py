"""Messages and key derivations on which routers, sidecars and engines must agree. They are not API.

A *trail* is the record of a response stream from which another instance can resume it. An *audit* checks KV by comparing
*digests*, which are exact hashes, or *sketches*, which are random projections. Read ``trails.py`` first for what a router and an
engine tell each other, and ``audits.py`` for the audit.
"""
