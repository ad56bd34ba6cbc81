"""Decides whether two vLLM engines would compute the same KV bytes for a prompt.

Three things must match before KV is reused:

- the engine configuration (``fingerprint``), which sidecars compare and block keys include;
- the weights loaded right now, which each rank follows (``watcher``) and the scheduler combines (``weights``);
- the request's inputs: tokens, media, embeddings and its LoRA adapter (``inputs``).

Read ``weights`` first. The weights and the inputs travel in the hand-off digest (:mod:`kvferry.common.protocol.digest`).
"""
