"""The state that kvferry keeps for each of SGLang's requests. Read ``inputs`` first.

- ``inputs`` identifies a request's tokens, LoRA adapter and embeddings, which determine its KV.
- ``tracker`` records which weights and adapter compute a request, so that it resumes only on an instance that has the same ones.
- ``chat_ids`` adds token IDs to a chat stream, for routers that fail a stream over by sending its tokens as a new prompt.
- ``prefetch_room`` decides when a waiting request may load its prefix into the host pool of HiCache.

The patches in ``compat`` create this state, so this package imports neither SGLang nor the rest of the adapter.
"""
