"""The disk and object tiers, and restoring blocks on a cache miss.

To *restore* a block is to bring it back into memory from a *source*: the disk, a peer or the bucket. A *run* is the consecutive
blocks in one object. Read ``restorer.py`` first, and then ``disk.py``.
"""
