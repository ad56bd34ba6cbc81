"""The reference engine: a small torch inference engine whose paged KV cache lives in the shared memory of its sidecar.

Start with ``engine``, which runs the steps. A *sequence*, defined in ``sequence``, is one request with its tokens and blocks.
``scheduler`` chooses each step's sequences, ``paged_attention`` and ``kv_cache`` compute on the cache, and ``sampler`` picks
tokens. ``loader`` loads the model, ``service`` serves the worker's RPCs, and ``main`` starts the process.
"""
