"""The sidecar's gRPC handlers.

*DaemonService* serves routers and peers, *AttachmentService* serves a pool's own worker, and *ConnectorService* carries requests
for KV between engines. Read ``services.py`` first.
"""
