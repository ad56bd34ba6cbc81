"""A pool whose blocks the sidecar allocates and caches. Read ``pool.py`` first.

``leases``, ``writes`` and ``deleter`` each decide one kind of call, and ``value_reads`` decides reads of batches of values.
A *member* is one of the engines that share a pool as their KV store.
"""
