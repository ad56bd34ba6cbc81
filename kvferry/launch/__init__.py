"""Starts and supervises a cluster on one host, for ``kvferry up``, ``kvferry demo`` and the benchmarks."""
