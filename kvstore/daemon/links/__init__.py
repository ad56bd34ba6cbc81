"""Measures the network to other sidecars for the routers, and steers KV off the rails that routers report as degraded.

A *rail* is one RDMA port or TCP source address, and a *probe* is a timed write over one rail into a peer's scratch buffer. An
*order* is a router's request for probes of a peer. Read ``service.py`` first.
"""
