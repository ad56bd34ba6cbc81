"""Hand-offs for a KV cache in device memory, which the sidecar cannot access. docs/gpu.md describes the design.

``planner`` runs in the scheduler. On each rank, ``cache`` owns the device and the staging pool that ``sender`` and ``receiver``
use, and ``gpudirect`` lets sends bypass the pool.
"""
