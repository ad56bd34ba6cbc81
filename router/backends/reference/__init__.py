"""The backend for ``kvferry worker``: the router tokenizes, and calls workers and sidecars over gRPC. Read ``endpoints`` first.

A *job* is a validated and tokenized request (``schema``, ``jobs``). ``request`` runs its attempts, ``text`` detokenizes the
output, and ``replies`` formats it. ``backend`` finds and probes the workers.
"""
