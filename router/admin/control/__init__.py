"""Inspects and changes what sidecars cache. The router serves this code, and the command line can run it without a router.

Read ``plane`` first, which has the methods of AdminService. ``fleet`` groups pools into instances, ``search`` finds a prefix on
them, and ``actions`` and ``erasing`` change what they hold.
"""
