"""Runs a client's operations in the background, and keeps the client attached to its sidecar.

Start with ``jobs``. A *job* is one operation on the event loop that all clients of a process share. ``session`` keeps one of the
sidecar's pools attached, whose shared memory is its *arena*. ``forks`` keeps gRPC from crashing forked children.
"""
