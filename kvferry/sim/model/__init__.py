"""The simulated hardware: engines, caches and links. It knows nothing about routing.

Read ``spec.py`` first for the inputs, and then ``cluster.py``.
"""
