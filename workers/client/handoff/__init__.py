"""Hands blocks of a paged cache to a peer, through a bounded staging pool on each side.

The receiver drives the transfer, one segment at a time. It opens a grant on staging slots and sends the ticket to each source
rank (``Pull``), which stages its pages and pushes them as they are written. Only local copies touch the caches, so a hand-off
can end without waiting for its peer.

Slots that wait for pages to be computed come from the pool's spare share. Without spare slots, either side waits until the
segment is complete before it leases any. ``workers/device/slots.py`` explains why that cannot deadlock.
"""
