"""Converts what tensor-parallel ranks stored while each had a pool of its own. See docs/reference/compatibility.md.

A *shard* is one rank's part of a block. Read ``source.py`` first. ``source`` serves requests, ``chains`` hashes a prompt for each
rank, ``ranks`` finds and reads the ranks' data, and ``plan`` decides how their parts form whole blocks.
"""
