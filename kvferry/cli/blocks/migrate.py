"""``kvferry blocks migrate``: copies or moves a cached prefix to another node."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing
from dataclasses import dataclass

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress, TimeRemainingColumn

from kvferry.cli.blocks.nodes import Place, ask, ask_all, places
from kvferry.cli.blocks.options import MigrateConfig
from kvferry.cli.blocks.prefixes import StoredText, is_key, stored_text
from kvferry.cli.blocks.tables import new_console
from kvferry.control import CopyProgress, CopyPrompt, ListPrompts
from kvferry.errors import InvalidRequestError
from kvferry.proto.codec import api, rpc
from kvferry.stored import StoredPrompts
from kvferry.types import NodeId

__all__ = ["run"]


@dataclass(frozen=True, slots=True)
class _Source:
    """The node to copy from, and the leading hex digits of the key of the last block to copy."""

    place: Place
    key: str


def run(config: MigrateConfig) -> int:
    """Migrate the prefix and print the result. Raises InvalidRequestError if no source node has it."""
    return asyncio.run(_run(config))


async def _run(config: MigrateConfig) -> int:
    source = await _select_source(config)
    if config.move:
        await _require_leaf(source)
    done = await _copy(source, config.to)
    if config.move:
        await _require_leaf(source)  # A request may have extended the prefix during the copy.
    evicted = await ask(source.place.control, api.EVICT_PROMPT, source.key) if config.move else 0
    if config.json:
        fields = {"key": source.key, "from": source.place.node, "to": config.to, "blocks": done.blocks, "copied": done.copied}
        print(json.dumps({**fields, "evicted": evicted}))
        return 0
    summary = f"{config.to} now has {done.blocks} blocks of the prefix; {done.copied} copied from {source.place.node}"
    new_console().print(summary + (f", {evicted} evicted there" if config.move else ""), markup=False)
    return 0


async def _select_source(config: MigrateConfig) -> _Source:
    """Select the node, other than the destination, that has the longest match."""
    found = await (_find_by_key(config) if is_key(config.prompt) else _find_by_text(config))
    others = [(blocks, source) for blocks, source in found if blocks and source.place.node != config.to]
    if not others:
        raise InvalidRequestError(
            "the prefix cannot be copied",
            why=f"no reachable node other than {config.to} has it cached",
            hint="Run `kvferry blocks list` to see the cached prefixes.",
        )
    return max(others, key=lambda each: each[0])[1]


async def _find_by_key(config: MigrateConfig) -> list[tuple[int, _Source]]:
    responses = await ask_all(await places(config), api.LIST_PROMPTS, ListPrompts(config.prompt, 1))
    return [
        (len(each.answer.prompts), _Source(each.place, config.prompt))
        for each in responses
        if isinstance(each.answer, StoredPrompts)
    ]


async def _find_by_text(config: MigrateConfig) -> list[tuple[int, _Source]]:
    """Return (number of cached blocks, source) for each node that has a prefix of the text."""
    texts = [(each.place, each.answer) for each in await stored_text(config) if isinstance(each.answer, StoredText)]
    return [(text.stored, _Source(place, text.keys[text.stored - 1].hex())) for place, text in texts if text.stored]


async def _require_leaf(source: _Source) -> None:
    """Raise InvalidRequestError if longer prefixes extend this one: a move would evict them without copying them."""
    listed = await ask(source.place.control, api.LIST_PROMPTS, ListPrompts(source.key, 1, disk=True))
    if listed.total != 1 or not listed.prompts[0].key.hex().startswith(source.key):
        raise InvalidRequestError(
            "the prefix cannot be moved",
            why=f"{source.place.node} would also evict the longer prefixes that extend it ({listed.total})",
            hint="Omit --move to copy it, or move one of the keys that `kvferry blocks find KEY` lists.",
        )


async def _copy(source: _Source, to: str) -> CopyProgress:
    """Run the copy with a progress bar. If it fails, the destination keeps the leading blocks that have arrived."""
    channel, done = rpc.connect(source.place.control), CopyProgress(0, 0, 0)
    columns = (*Progress.get_default_columns()[:2], MofNCompleteColumn(), TimeRemainingColumn())
    request = CopyPrompt(source.key, NodeId(to))
    try:
        # The stream has no overall deadline, because the daemon applies one to each step.
        steps = rpc.stream(channel, api.COPY_PROMPT, request, None, source.place.node)
        console = Console(stderr=True)
        with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
            task = bar.add_task(f"{source.place.node} to {to}, blocks", total=None)
            async with aclosing(steps):
                async for done in steps:
                    bar.update(task, completed=done.stored, total=done.blocks)
    finally:
        await channel.close()
    return done
