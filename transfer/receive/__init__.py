"""The parts of ``transfer.receiver``, which receives KV pages.

Read ``inbound`` first, which answers the handshake and keeps the inbound links. ``acceptor`` waits for connections and their
handshake messages. ``windows`` opens a grant's *window*, the bytes that its writer may modify. ``surveys`` answers a *survey*, in
which a peer tests many RDMA routes at once.
"""
