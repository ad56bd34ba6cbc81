"""A pool's blocks in the arrays of the native core, which have no Python object per block.

``table`` drives the core, and ``views`` presents its state through the classes that the rest of the sidecar reads. The *core* is
kvferry's C++ extension. Read ``table.py`` first.
"""
