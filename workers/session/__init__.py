"""An engine's connection to its sidecar, which the Python client and the connectors share.

Read ``attachment`` first. An *attachment*, or *session*, maps one pool's shared memory, the *arena*, and is renewed whenever the
sidecar restarts. It makes calls over gRPC or the faster *framed* Unix socket. ``holds`` keeps blocks of a store pool from
eviction during a copy, ``sharing`` divides such a pool among ranks, and ``endpoint`` carries calls between engines. ``tasks`` has
the helpers for the event loop on which all calls run, and ``discarding`` deletes stored blocks with NaNs.

``embedded`` runs a sidecar as a child process, which ``guard`` cleans up after. ``managed`` does that for the ranks of an engine,
with the options that ``sidecar_options`` reads and ``managed_options`` completes.
"""
