"""Builds the salt that is hashed into the block keys of prompts that ``Client.put`` stores. Stored keys depend on it. Pure."""

from __future__ import annotations

import json

from kvferry.layout import Layout


def describe_shard(layout: Layout) -> tuple[int, ...]:
    """Return the numbers that identify a rank's layers and heads, in the form that is hashed into block keys."""
    return layout.first_layer, layout.layers, layout.tensors, layout.held_heads.start, layout.heads, layout.head_dim


def make_client_salt(layout: Layout, weight_version: str) -> str:
    return json.dumps(["client", describe_shard(layout), weight_version])


def is_client_salt(salt: str) -> bool:
    return salt.startswith('["client", ')
