"""``kvferry blocks list`` and ``find``: show which prefixes are cached on which nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any

from kvferry.cli.admin_client import AdminClient
from kvferry.cli.blocks.options import (
    FindConfig,
    ListConfig,
    NodesConfig,
)
from kvferry.cli.blocks.session import build_query, get_optional, is_key, report_failures, with_client
from kvferry.cli.blocks.tables import ago, new_console, new_table, size
from kvferry.errors import ConfigError
from kvferry.proto import admin_pb2 as pb

_SHOWN_DIGITS = 12
_MAX_MATCHES = 50


def show(config: ListConfig) -> int:
    """Print the most recently used prefixes of each selected node."""
    return _list(config, "", config.most)


def find(config: FindConfig) -> int:
    """Print how much of a text each node has cached or, given a block key, the prefixes that contain that block."""
    if is_key(config.prompt):
        return _list(config, config.prompt, _MAX_MATCHES)
    request = pb.LocatePrefixRequest(prefix=build_query(config), instance=config.node)
    response = with_client(config, lambda client: client.call(request, pb.LocatePrefixResponse))
    if config.json:
        unknown = dict.fromkeys(("stored", "blocks", "block_tokens", "tiers"))
        failed = [{"node": each.instance, "error": each.error, **unknown} for each in response.failures]
        print(json.dumps([*map(_match_to_json, response.matches), *failed], indent=2))
    else:
        _show_matches(response.matches, is_chat=config.chat)
    return report_failures(config, response.failures)


def _show_matches(matches: Sequence[pb.PrefixMatch], *, is_chat: bool) -> None:
    numeric = ("cached blocks", "total blocks", "cached tokens")
    console = new_console()
    table = new_table("node", *numeric, "blocks by tier", right=numeric)
    for each in matches:
        counts = each.num_cached_blocks, each.num_blocks, each.num_cached_blocks * each.block_tokens
        table.add_row(each.instance, *map(str, counts), ", ".join(f"{tier.tier} {tier.num_blocks}" for tier in each.tiers))
    console.print(table if matches else "No reachable instance of this model has a KV store (--store-bytes).")
    if sizes := [each.block_tokens for each in matches if each.block_tokens and not each.num_blocks]:
        chat_hint = "" if is_chat else "add --chat for a chat message, "
        console.print(
            f"The text is shorter than one block ({min(sizes)} tokens), and only full blocks are cached. "
            f"Give more text, {chat_hint}or give at least 8 hex digits of a key."
        )


def _list(config: NodesConfig, key: str, limit: int) -> int:
    async def fetch_one(client: AdminClient, name: str) -> tuple[str, pb.ListPrefixesResponse]:
        request = pb.ListPrefixesRequest(instance=name, key=key, leaves_only=True)
        response = await client.list_all(request, pb.ListPrefixesResponse, limit)
        del response.prefixes[limit:]
        return name, response

    async def fetch(client: AdminClient) -> dict[str, pb.ListPrefixesResponse]:
        listed = await client.list_all(pb.ListInstancesRequest(instance=config.node), pb.ListInstancesResponse)
        return dict(await asyncio.gather(*(fetch_one(client, each.name) for each in listed.instances if each.pools)))

    if not (found := with_client(config, fetch)):
        raise ConfigError("no nodes found", why="no sidecar is registered")
    if config.json:
        print(json.dumps([_to_json(*each) for each in found.items()], indent=2))
    else:
        _show_prefixes(found)
    return report_failures(config, (failure for each in found.values() for failure in each.failures))


def _show_prefixes(found: Mapping[str, pb.ListPrefixesResponse]) -> None:
    table = new_table("key", "node", "blocks", "size", "hits", "last used", "pin", "tenant", right=("blocks", "size", "hits"))
    console = new_console()
    rows = [prefix for each in found.values() for prefix in each.prefixes]
    for prefix in sorted(rows, key=lambda each: (_is_on_disk(each), each.idle_seconds)):
        last_used = f"{ago(prefix.idle_seconds)} ago" if prefix.HasField("idle_seconds") else "in use"
        table.add_row(
            prefix.key[:_SHOWN_DIGITS],
            prefix.replicas[0].instance,
            str(prefix.num_blocks),
            size(prefix.size_bytes),
            str(prefix.num_hits),
            "on disk" if _is_on_disk(prefix) else last_used,
            prefix.pin,
            prefix.tenant,
        )
    console.print(table if rows else "No cached prefixes found.")
    for name, each in found.items():
        if each.total_size > len(each.prefixes):
            console.print(f"{name} has {each.total_size} prefixes; use `list --limit` to show more.")


def _is_on_disk(prefix: pb.Prefix) -> bool:
    return prefix.replicas[0].tier == "disk"


def _to_json(name: str, listed: pb.ListPrefixesResponse) -> dict[str, Any]:
    if listed.failures:
        return {"node": name, "error": listed.failures[0].error, "total": None, "prompts": []}
    return {"node": name, "error": None, "total": listed.total_size, "prompts": [*map(_prefix_to_json, listed.prefixes)]}


def _prefix_to_json(prefix: pb.Prefix) -> dict[str, Any]:
    return {
        "key": prefix.key,
        "blocks": prefix.num_blocks,
        "bytes": prefix.size_bytes,
        "namespace": get_optional(prefix, "tenant"),
        "idle_seconds": get_optional(prefix, "idle_seconds"),
        "pin": prefix.pin or None,
        "on_disk": _is_on_disk(prefix),
        "hits": prefix.num_hits,
    }


def _match_to_json(match: pb.PrefixMatch) -> dict[str, Any]:
    return {
        "node": match.instance,
        "error": None,
        "stored": match.num_cached_blocks,
        "blocks": match.num_blocks,
        "block_tokens": match.block_tokens,
        "tiers": {each.tier: each.num_blocks for each in match.tiers},
    }
