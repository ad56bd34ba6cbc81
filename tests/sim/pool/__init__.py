"""Generators for the block pool: operations on both of its tables, and workloads for its default eviction policy."""
