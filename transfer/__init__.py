"""Moves KV pages between the pools of two sidecars.

The receiving sidecar opens a *grant*, a permission to write some of its blocks, and gives the sender a *ticket*, which is the
grant with the receiver's address and layout. The sender writes the pages over a *link*, its connection to that peer. A *path* is
the kind of link: shared memory, TCP or RDMA. Read ``engine`` first.

``engine`` is the entry point for sending and ``receiver`` the one for receiving; ``send`` and ``receive`` hold their parts, and
``grants`` decides which writes a receiver accepts. ``plan`` and ``runs`` map tokens to bytes across layouts, and
``integrity`` checks that those bytes arrived. ``protocol`` has the messages between peers, and ``regions`` registers memory.

``transport`` is the interface that each path in ``transports`` implements, on top of the data plane in ``native`` and the RDMA
devices in ``verbs``. ``fabric`` reads the network's counters.

``exchange`` is the layer above: it matches the requests of decode ranks with the offers of prefill ranks, and starts the
transfers.
"""
