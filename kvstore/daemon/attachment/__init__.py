"""The sidecar's interface to the worker, the engine rank or client that is attached to a pool. Read ``sockets`` first.

``opener`` chooses a worker's pools, and ``sockets`` passes their shared memory, the *arena*, to it. ``device_loan`` registers the
GPU memory that a worker *lends* for GPUDirect RDMA.
"""
