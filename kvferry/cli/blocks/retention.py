"""``kvferry blocks pin``, ``unpin`` and ``evict``: control the retention of cached prefixes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from typing import Any

from rich.markup import escape

from kvferry.cli.blocks.nodes import Asked, ask, places, show_silent
from kvferry.cli.blocks.options import EvictConfig, PinConfig, PromptConfig, UnpinConfig
from kvferry.cli.blocks.prefixes import StoredText, is_key, stored_text
from kvferry.cli.blocks.tables import new_console, new_table
from kvferry.control import PinPrompt
from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto.codec import api, rpc
from kvferry.types import Pin

__all__ = ["evict", "pin", "unpin"]

_Request = Callable[[str], object]
"""Builds the RPC request for the prefix with the given key."""


def pin(config: PinConfig) -> int:
    """Pin the longest cached prefix of the prompt on each selected node."""
    level = Pin.HARD if config.hard else Pin.SOFT
    return _change(config, api.PIN_PROMPT, lambda key: PinPrompt(key, level), "pinned")


def unpin(config: UnpinConfig) -> int:
    """Unpin the longest cached prefix of the prompt on each selected node."""
    return _change(config, api.PIN_PROMPT, lambda key: PinPrompt(key, None), "unpinned")


def evict(config: EvictConfig) -> int:
    """Evict a prefix. Text must be fully cached on a node, because a partial match belongs to a different prompt."""
    return _change(config, api.EVICT_PROMPT, lambda key: key, "evicted", whole=True)


def _change(config: PromptConfig, method: rpc.Rpc[Any, int], request: _Request, done: str, *, whole: bool = False) -> int:
    """Call ``method`` on each selected node and print the block counts. Raises InvalidRequestError if nothing changed."""
    changed = asyncio.run(_call_nodes(config, method, request, whole=whole))
    failed = any(isinstance(each.answer, KvferryError) for each in changed)
    if not failed and not any(each.answer for each in changed):
        raise InvalidRequestError(
            f"no blocks were {done}",
            why="the prefix is not cached on any selected node, or is in use or pinned",
            hint="Run `kvferry blocks list` to see the cached prefixes. If vLLM has named or streamed weights, give a key.",
        )
    if config.json:
        print(json.dumps([_to_json(each) for each in changed], indent=2))
    else:
        console = new_console()
        table = new_table("node", f"blocks {done}", right=(f"blocks {done}",))
        for each in changed:
            if isinstance(each.answer, int):
                table.add_row(escape(each.place.node), str(each.answer))
        console.print(table)
        show_silent(console, changed)
    return EXIT_FAILED if failed else 0


async def _call_nodes(config: PromptConfig, method: rpc.Rpc[Any, int], request: _Request, *, whole: bool) -> Sequence[Asked[int]]:
    if is_key(config.prompt):
        keys = [Asked(place, config.prompt) for place in await places(config)]
    else:
        keys = [_resolve_key(each, whole=whole) for each in await stored_text(config, disk=whole)]

    async def call(each: Asked[str]) -> Asked[int]:
        if isinstance(each.answer, KvferryError):
            return Asked(each.place, each.answer)
        try:
            blocks = await ask(each.place.control, method, request(each.answer)) if each.answer else 0
        except KvferryError as error:
            return Asked(each.place, error)
        return Asked(each.place, blocks)

    return await asyncio.gather(*map(call, keys))


def _resolve_key(each: Asked[StoredText], *, whole: bool) -> Asked[str]:
    """Return the hex key of the text's last cached block on a node, or "" if there is no match (no full match if ``whole``)."""
    if isinstance(each.answer, KvferryError):
        return Asked(each.place, each.answer)
    text = each.answer
    found = text.stored == len(text.keys) if whole else True
    return Asked(each.place, text.keys[text.stored - 1].hex() if found and text.stored else "")


def _to_json(each: Asked[int]) -> dict[str, object]:
    failed = isinstance(each.answer, KvferryError)
    return {"node": each.place.node, "error": str(each.answer) if failed else None, "blocks": None if failed else each.answer}
