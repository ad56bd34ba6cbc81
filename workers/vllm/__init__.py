"""The vLLM KV connector, which hands KV off between instances and shares it through the KV store.

vLLM loads ``connector``, which delegates to ``scheduler_side`` in the scheduler process and to ``worker_side`` in each rank.
There, ``agent`` adapts the hand-off engine: ``offers`` follows the ``chunks`` of prefills, and ``loads`` receives.
``runtime`` keeps the rank attached to its sidecar. ``store`` uses the KV store, and ``legacy`` has released extras.
Only ``compat`` imports from vLLM.
"""
