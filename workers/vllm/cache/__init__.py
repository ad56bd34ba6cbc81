"""Describes the KV cache that vLLM has allocated: its groups, the bytes of its pages, and its layout for the sidecar.

Start with ``rank``, which reads vLLM's specs. ``memory`` addresses the tensors, and ``format`` derives a layout from both. With
the setting ``reshard``, ``rank`` chooses the layout itself. ``groups`` says which of a prompt's blocks each KV cache group must
transfer. A *ring* is a group in which each request has one block, used as a circular buffer.
"""
