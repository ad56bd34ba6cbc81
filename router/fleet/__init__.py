"""What the router knows about the instances: which exist, which work, and whose fault a failure is. Read ``registry`` first.

An *instance* is one engine with its API server, and a *pair* is the prefill and the decode instance of a request. A *probe* is an
instance's health check, or the check whether a pair that has failed may be tried again. A *record* is an instance's mutable
state. A *suspended* instance or pair gets requests only as a last resort.

``pairs`` schedules the probes. ``blame`` attributes failures, and ``lag`` keeps the router's own stalls from counting as
timeouts. ``engine_cache`` and ``cached_runs`` hold the router's copy of an engine's prefix cache.
"""
