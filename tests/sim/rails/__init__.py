"""Draws two hosts' RDMA ports, addresses and reachability, and changes them under traffic.

The whole data plane is real, including the native core and its threads. A preloaded library, ``standin``, replaces libibverbs,
and makes the threads take turns in virtual time. The management network is the loopback interface.
"""
