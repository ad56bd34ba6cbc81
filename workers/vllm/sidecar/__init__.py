"""Starts a rank's sidecar and keeps the rank attached to it.

Start with ``runtime``, which runs the rank's event loop and its connection. A *session* is one attachment to a sidecar, and its
*arena* is the shared memory that the rank maps. ``endpoint`` registers the rank and carries its calls to peers. ``managed``
starts a sidecar for the setting ``sidecar``.
"""
