"""A pool whose blocks the sidecar allocates and caches. Read ``pool.py`` first.

A *member* is one of the engines that share a pool as their KV store.
"""
