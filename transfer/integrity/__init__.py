"""Checks that the pages of a hand-off arrive once each and unchanged.

Read ``checksums`` first: it selects the bytes that both ends hash, and ``checksummer`` hashes them. ``coverage`` tracks which
*cells* have been seen, where a cell is the KV of one token in one layer.
"""
