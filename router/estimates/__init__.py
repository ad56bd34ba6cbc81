"""Online estimates of prefill and decode times. Pure. Read ``engines`` first.

A *profile* is the learned speed of one model, and a *backlog* is the unfinished work of one instance.
Its parts are in ``prefills``, ``decodes`` and ``slowdown``. ``stalls`` predicts how a local prefill delays decoding, and ``fits``
has the regression. ``caches`` and ``reuse`` predict what a prompt evicts, and whether that is needed again.

All instances of a model train one curve, and each has a slowdown relative to it. A request far back in a prefill queue counts
only partly towards its decode instance, which would otherwise look full while it idles. A link's capacity comes from rate times
concurrency, because a raw rate would mistake sharing for slowness.
"""
