"""What only the callers of earlier releases need.

Read ``aliases`` first: it keeps old import paths and member names working. ``rpc_link`` runs hand-offs over RPCs beside a sidecar
that takes no offers, and ``vllm`` and ``router`` have features that are loaded only on demand. ``whole_cluster`` adapts
calls that pass the router's ``Cluster`` or a sidecar's pool. ``shards`` reads the blocks that earlier releases stored for
single ranks. ``engine_handlers`` and ``pull_handlers`` serve the RPCs that only earlier engines and sidecars need,
and ``disk_methods`` and ``sidecar_methods`` have the methods that the sidecar no longer calls.
"""
