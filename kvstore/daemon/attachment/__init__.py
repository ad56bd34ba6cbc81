"""The sidecar's interface to the worker, the engine rank or client that is attached to a pool. Read ``sockets`` first.

``sockets`` passes the pool's shared memory, the *arena*, to the worker. ``device_loan`` registers the GPU memory that a worker
*lends* for GPUDirect RDMA.
"""
