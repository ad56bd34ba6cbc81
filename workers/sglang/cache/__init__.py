"""Describes the KV pools that SGLang has allocated, so that they can be registered for hand-offs.

Start with ``pools``, which views plain K and V or an MLA latent. For other models, ``buffers`` finds the tensors behind the
addresses that SGLang registers, and ``groups`` says how tensor parallelism shards them. An *entry* is a set of buffers that share
a request's indices: the KV pages, or one kind of state. A *ring* is a circular buffer that each request has.
"""
