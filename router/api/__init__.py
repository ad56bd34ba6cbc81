"""The client-facing HTTP API, shared by all backends. Read ``exchange`` first.

An *exchange* is one HTTP request and its response. A *principal* is the holder of an API key, and a *tenant* is the cache
namespace in which a request runs. To *fold* a large response is to replace its long values with placeholders while it is edited.

- Connections: ``connections``, ``tls`` and ``delivery``.
- Access: ``auth``, ``keys``, ``tenants`` and ``cors``.
- Formats: ``errors`` and ``headers``.
- Metrics and the access log: ``accounting``, ``labels`` and ``failures``.
- Large bodies: ``bulk`` and ``folds``.
"""
