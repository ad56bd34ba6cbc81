"""The vLLM KV connector, which hands KV off between instances and shares it through the KV store.

vLLM loads ``connector``, which delegates to ``scheduler_side`` in the scheduler process and to ``worker_side`` in each rank.
Only ``compat`` imports from vLLM.
"""
