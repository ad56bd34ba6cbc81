"""Describes the KV cache that vLLM has allocated: its groups, the bytes of its pages, and its layout for the sidecar.

Start with ``rank``, which reads vLLM's KV cache specs. ``memory`` addresses the tensors, and ``format`` derives a layout from the
specs and tensors. With the setting ``reshard``, ``rank`` instead chooses a layout that is the same for all parallel sizes.
A *ring* is a KV cache group in which each request has one block, used as a circular buffer.
"""
