"""Implementations of the ``kvferry.transfer.transport`` interface, one module per path.

Read ``paths`` first, which creates the transports of ``shm``, ``tcp`` and ``verbs`` (RDMA). A link between hosts has several
*streams* or *rails*, each a TCP connection or an RDMA queue pair. ``reconnecting_link`` replaces those that fail, and
``tcp_rails`` and ``verbs_link`` choose their NICs.
"""
