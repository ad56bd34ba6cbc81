"""Decides whether two vLLM engines would compute the same KV bytes for a prompt.

Three things must match before KV is reused:

- the engine configuration (``fingerprint``), which sidecars compare and block keys include;
- the weights loaded right now, which each rank identifies (``rank``) and the scheduler combines (``weights``);
- the request's inputs: tokens, media, embeddings and its LoRA adapter (``inputs``).

The ``watcher`` follows changes of the weights. Without it, ``startup.fixed_weights`` requires that there can be none.

Read ``weights`` first. The weights and the inputs travel in the hand-off digest (:mod:`kvferry.common.protocol.digest`).
"""
