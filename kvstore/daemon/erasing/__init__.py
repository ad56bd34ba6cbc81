"""Removes the bytes of erased data from disks, the bucket and free memory, and reports the progress.

A *floor* records an erase or ``remove_all``: everything in its scope that was written before its timestamp is *dead*. A *sweep*
is one pass over a tier that removes dead data. Read ``eraser.py`` first.
"""
