"""The parts of ``transfer.receiver``, which receives KV pages.

Read ``inbound`` first, which answers handshakes and tracks the links from senders. ``acceptor`` waits for connections and their
handshake messages. ``windows`` gives a sender write access to the destination bytes of its transfer. ``surveys`` answers a peer
that is testing which pairs of RDMA ports can reach each other.
"""
