"""The benchmark of how a store's operations grow with its size, in bytes and in blocks.

Read ``measurement.py`` first.
"""
