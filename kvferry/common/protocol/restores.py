"""How long a sidecar lets an engine's request wait for stored KV. Routers plan their fetches within these limits."""

RESTORE_SECONDS = 4.0
"""The total time that a request waits for the disk, peers and the bucket: half of the worker's RPC timeout."""

PEER_READ_SECONDS = RESTORE_SECONDS - 1.0
"""The total time for all peer reads of a prompt. It ends first, so that a failure is attributed to the slow peer."""
