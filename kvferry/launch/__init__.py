"""Starts and supervises a cluster on one host, for ``kvferry up``, ``kvferry demo`` and the benchmarks.

Read ``cluster.py`` first for the processes, and then ``runner.py`` for their start-up and shutdown.
"""
