"""Reads the KV that earlier releases stored separately for each tensor-parallel rank, and joins it into whole blocks.

A *shard* is one rank's part of a block. Read ``source.py`` first, which restores a request's blocks from shards. ``chains.py``
computes each rank's block keys, ``ranks.py`` reads the shards, and ``plan.py`` computes where they go in a whole block. See also
docs/reference/compatibility.md.

Where ranks hold the same heads, one intact copy is enough, which for HiCache must be the first rank's. Requests can miss while
the old disk indexes load.
"""
