"""The sidecar's RPC handlers, which pass each call to the component that decides it.

*DaemonService* serves routers and peers, *AttachmentService* serves a pool's own worker, and *ConnectorService* carries requests
for KV between engines. Read ``services.py`` first.
"""
