"""``kvferry blocks list`` and ``find``: show which prefixes are cached on which nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

from rich.console import Console
from rich.markup import escape

from kvferry.cli.blocks.nodes import Asked, Place, ask_all, places, show_silent
from kvferry.cli.blocks.options import FindConfig, ListConfig, NodesConfig
from kvferry.cli.blocks.prefixes import StoredText, is_key, stored_text
from kvferry.cli.blocks.tables import ago, new_console, new_table, size
from kvferry.control import Empty, ListPrompts
from kvferry.errors import KvferryError
from kvferry.launch.status import EXIT_FAILED
from kvferry.node import NodeStatus
from kvferry.proto.codec import api
from kvferry.stored import StoredPrompt, StoredPrompts

__all__ = ["find", "show"]

_SHOWN_DIGITS = 12
_MAX_MATCHES = 50
_MAX_LIMIT = 2**32 - 1  # The RPC field is a uint32.


def show(config: ListConfig) -> int:
    """Print the most recently used prefixes of each selected node."""
    return _list(config, ListPrompts("", min(config.most, _MAX_LIMIT), disk=True))


def find(config: FindConfig) -> int:
    """Print how much of a text each node has cached or, given a block key, the prefixes that contain that block."""
    if is_key(config.prompt):
        return _list(config, ListPrompts(config.prompt, _MAX_MATCHES, disk=True))
    found = asyncio.run(stored_text(config, disk=True))
    if config.json:
        print(json.dumps([_match_to_json(each) for each in found], indent=2))
        return _get_exit_status(found)
    console = new_console()
    numeric = ("cached blocks", "total blocks", "cached tokens")
    table = new_table("node", *numeric, right=numeric)
    for each in found:
        if isinstance(each.answer, StoredText):
            text = each.answer
            table.add_row(escape(each.place.node), str(text.stored), str(len(text.keys)), str(text.stored * text.block_tokens))
    console.print(table)
    if sizes := [each.answer.block_tokens for each in found if isinstance(each.answer, StoredText) and not each.answer.keys]:
        chat_hint = "" if config.chat else "add --chat for a chat message, "
        console.print(
            f"The text is shorter than one block ({min(sizes)} tokens), and only full blocks are cached. "
            f"Give more text, {chat_hint}or give at least 8 hex digits of a key."
        )
    show_silent(console, found)
    return _get_exit_status(found)


def _list(config: NodesConfig, request: ListPrompts) -> int:
    found, sizes = asyncio.run(_fetch(config, request))
    if config.json:
        print(json.dumps([_to_json(each, sizes.get(each.place, 0)) for each in found], indent=2))
    else:
        console = new_console()
        _show_prefixes(console, found, sizes)
        show_silent(console, found)
    return _get_exit_status(found)


async def _fetch(config: NodesConfig, request: ListPrompts) -> tuple[list[Asked[StoredPrompts]], dict[Place, int]]:
    """Fetch each node's prefixes and its block size in bytes."""
    nodes = await places(config)
    found, statuses = await asyncio.gather(ask_all(nodes, api.LIST_PROMPTS, request), ask_all(nodes, api.GET_STATUS, Empty()))
    workers = {each.place: each.answer.info.worker for each in statuses if isinstance(each.answer, NodeStatus)}
    return found, {place: worker.layout.block_bytes for place, worker in workers.items() if worker is not None}


def _show_prefixes(console: Console, found: Sequence[Asked[StoredPrompts]], sizes: dict[Place, int]) -> None:
    table = new_table("key", "node", "blocks", "size", "last used", "pin", "namespace", right=("blocks", "size"))
    rows = [(each.place, prompt) for each in found if isinstance(each.answer, StoredPrompts) for prompt in each.answer.prompts]
    for place, prompt in sorted(rows, key=lambda row: (row[1].on_disk, row[1].idle_seconds or 0.0)):
        table.add_row(
            prompt.key.hex()[:_SHOWN_DIGITS],
            escape(place.node),
            str(prompt.blocks),
            size(prompt.blocks * sizes.get(place, 0)),
            _format_last_used(prompt),
            prompt.pin.value if prompt.pin else "",
            escape(prompt.namespace),
        )
    console.print(table if rows else "No cached prefixes found.")
    for each in found:
        if isinstance(each.answer, StoredPrompts) and each.answer.total > len(each.answer.prompts):
            console.print(f"{escape(each.place.node)} has {each.answer.total} prefixes; use `list --limit` to show more.")


def _format_last_used(prompt: StoredPrompt) -> str:
    if prompt.on_disk:
        return "on disk"
    return "in use" if prompt.idle_seconds is None else f"{ago(prompt.idle_seconds)} ago"


def _to_json(each: Asked[StoredPrompts], block_bytes: int) -> dict[str, Any]:
    if isinstance(each.answer, KvferryError):
        return {"node": each.place.node, "error": str(each.answer), "total": None, "prompts": []}
    prompts = [_prefix_to_json(prompt, block_bytes) for prompt in each.answer.prompts]
    return {"node": each.place.node, "error": None, "total": each.answer.total, "prompts": prompts}


def _prefix_to_json(prompt: StoredPrompt, block_bytes: int) -> dict[str, Any]:
    return {
        "key": prompt.key.hex(),
        "blocks": prompt.blocks,
        "bytes": prompt.blocks * block_bytes,
        "namespace": None if prompt.on_disk else prompt.namespace,
        "idle_seconds": prompt.idle_seconds,
        "pin": prompt.pin and prompt.pin.value,
        "on_disk": prompt.on_disk,
    }


def _match_to_json(each: Asked[StoredText]) -> dict[str, Any]:
    if isinstance(each.answer, KvferryError):
        return {"node": each.place.node, "error": str(each.answer), "stored": None, "blocks": None, "block_tokens": None}
    text = each.answer
    return {
        "node": each.place.node,
        "error": None,
        "stored": text.stored,
        "blocks": len(text.keys),
        "block_tokens": text.block_tokens,
    }


def _get_exit_status(found: Sequence[Asked[Any]]) -> int:
    return EXIT_FAILED if any(isinstance(each.answer, KvferryError) for each in found) else 0
