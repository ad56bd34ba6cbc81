"""What the router knows about the instances: which exist, which work, and whose fault a failure is. Read ``registry`` first.

An *instance* is one engine that takes requests, and a *pair* is the prefill and the decode instance of a request. A *standalone*
instance has its own API server, as vLLM and SGLang do. A *probe* is its health check, or a test hand-off between two reference
workers. A *record* is an instance's mutable state. A *suspended* instance or pair gets requests only as a last resort.

``probes`` chooses which of the due probes to start. ``blame`` attributes failures, and ``lag`` keeps the router's own stalls
from counting as timeouts. ``engine_cache`` and ``cached_runs`` hold the router's copy of an engine's prefix cache.
"""
