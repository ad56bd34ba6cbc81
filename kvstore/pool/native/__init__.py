"""Keeps a pool's block metadata in arrays of kvferry's C++ extension, which avoids a Python object per block.

Read ``table.py`` first, which calls the extension. ``views.py`` presents the arrays through the Python classes that the rest of
the sidecar reads.
"""
