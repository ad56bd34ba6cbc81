"""Decides whether two vLLM engines would compute the same KV bytes for a prompt.

Three things must match before KV is reused:

- the engine configuration (``fingerprint``), which sidecars compare and block keys include;
- the weights loaded right now, which each rank follows (``watcher``, ``weights``) and the scheduler combines (``ranks``);
- the request's inputs: tokens, media and embeddings (``inputs``) and its LoRA adapter (``adapters``).

The last two travel in the hand-off digest (``digest``).
"""
