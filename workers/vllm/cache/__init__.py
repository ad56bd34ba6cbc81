"""Describes the KV cache that vLLM has allocated: its groups, the bytes of its pages, and its layout for the sidecar."""
