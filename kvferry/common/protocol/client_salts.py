"""The extra key in the block keys of prompts that ``Client.put`` stores. It is stored data. Pure."""

from __future__ import annotations

import json

from kvferry.layout import Layout


def describe_shard(layout: Layout) -> tuple[int, ...]:
    """Return a rank's part of the model, as keys hash it."""
    return layout.first_layer, layout.layers, layout.tensors, layout.held_heads.start, layout.heads, layout.head_dim


def make_client_salt(layout: Layout, weight_version: str) -> str:
    return json.dumps(["client", describe_shard(layout), weight_version])


def is_client_salt(salt: str) -> bool:
    return salt.startswith('["client", ')
