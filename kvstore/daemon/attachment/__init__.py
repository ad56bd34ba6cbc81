"""The sidecar's interface to the worker, the engine rank or client that is attached to a pool. Read ``sockets`` first.

``sockets`` passes the pool's shared memory, the *arena*, to the worker. The *doorbell* is a shared ring buffer in which the
worker reports the written pages of a *push*, an outgoing transfer; ``doorbell`` reads it into ``push_queues``. ``device_loan``
registers the GPU memory that a worker *lends* for GPUDirect RDMA.
"""
