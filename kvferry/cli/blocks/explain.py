"""``kvferry blocks explain REQUEST``: shows a request's cache hits and the reason for each miss."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from rich.console import Console
from rich.markup import escape

from kvferry.cli.blocks.miss_causes import Guess, Sighting, guesses, refined
from kvferry.cli.blocks.nodes import Asked, Place, ask, ask_all, places, show_silent
from kvferry.cli.blocks.options import ExplainConfig
from kvferry.cli.blocks.tables import ago, new_console, new_table
from kvferry.clock import SystemClock
from kvferry.control import Empty, FindBlocks, PromptKeys
from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.launch.status import EXIT_FAILED
from kvferry.node import NodeStatus, WorkerInfo
from kvferry.proto.codec import api
from kvferry.stored import Lookup, LookupPart, MissReason
from kvferry.types import RequestId, Role

__all__ = ["run"]


@dataclass(frozen=True, slots=True)
class Explained:
    """A cache lookup by ``worker`` on one node. ``search_error`` says why other namespaces and models were not searched."""

    place: Place
    lookup: Lookup
    worker: WorkerInfo | None
    search_error: str = ""


def run(config: ExplainConfig) -> int:
    """Print the request's lookups and return the exit status. Raises InvalidRequestError if no node has a record of it."""
    responses, found = asyncio.run(_explain(config))
    if not found:
        unreachable = ", ".join(each.place.node for each in responses if isinstance(each.answer, KvferryError))
        raise InvalidRequestError(
            f"no node has a record of request {config.request!r}",
            why="each daemon keeps its latest 1,024 lookups; prompts below one block and vLLM without a store make none"
            + (f"; {unreachable} did not respond" if unreachable else ""),
            hint="Use the `id` field of the response, or the `request=` value in the router's log.",
        )
    console = new_console()
    if config.json:
        print(json.dumps([_to_json(each) for each in found], indent=2))
    else:
        for each in found:
            _show(console, each)
        show_silent(console, responses)
    return EXIT_FAILED if any(isinstance(each.answer, KvferryError) for each in responses) else 0


async def _explain(config: ExplainConfig) -> tuple[list[Asked[tuple[Lookup, ...]]], list[Explained]]:
    nodes = await places(config)
    responses = await ask_all(nodes, api.GET_LOOKUPS, RequestId(config.request))
    clock = SystemClock()
    reported_at = clock.now()
    statuses = await ask_all(nodes, api.GET_STATUS, Empty())
    answers = {each.place: each.answer for each in statuses if isinstance(each.answer, NodeStatus)}
    found = [
        Explained(each.place, lookup, answers[each.place].info.worker if each.place in answers else None)
        for each in responses
        if not isinstance(each.answer, KvferryError)
        for lookup in each.answer
    ]
    found.sort(key=lambda each: -each.lookup.age_seconds)
    return responses, [await _refine_misses(each, answers, lambda: clock.now() - reported_at) for each in found]


async def _refine_misses(each: Explained, answers: dict[Place, NodeStatus], since: Callable[[], float]) -> Explained:
    """Refine NEVER_STORED misses by searching for blocks that were cached under other key parameters before the lookup.

    ``since`` returns the seconds elapsed since the node reported the lookup's age.
    """
    lookup, worker = each.lookup, each.worker
    if worker is None or all(part.missed is not MissReason.NEVER_STORED for part in lookup.parts):
        return each
    namespaces = {use.namespace for status in answers.values() for use in status.namespaces}
    workers = [status.info.worker for status in answers.values() if status.info.worker is not None]
    alternatives = guesses(lookup.namespace, worker, namespaces, workers)
    if alternatives and worker.role is Role.STORE:
        return replace(each, search_error="only the reference engine keeps recent prompts")
    try:
        seen = [sighting for guess in alternatives for sighting in await _search(lookup, worker, guess, tuple(answers), since)]
    except KvferryError as error:
        return replace(each, search_error=str(error))
    parts = refined(lookup.parts, worker.layout.block_tokens, seen)
    return replace(each, lookup=replace(lookup, parts=parts))


async def _search(
    lookup: Lookup, worker: WorkerInfo, guess: Guess, nodes: Sequence[Place], since: Callable[[], float]
) -> list[Sighting]:
    keys = await ask(
        worker.target,
        api.GET_PROMPT_KEYS,
        PromptKeys(lookup.request, guess.namespace, guess.fingerprint, guess.block_tokens),
    )
    if not keys:
        return []
    found = await ask_all(nodes, api.FIND_BLOCKS, FindBlocks(keys, lookup.age_seconds + since()))
    return [Sighting(guess, each.place.node, each.answer * guess.block_tokens) for each in found if isinstance(each.answer, int)]


def _to_json(each: Explained) -> dict[str, Any]:
    lookup = each.lookup
    return {
        "request": lookup.request,
        "node": each.place.node,
        "stage": lookup.stage.value,
        "namespace": lookup.namespace,
        "age_seconds": lookup.age_seconds,
        "block_tokens": each.worker.layout.block_tokens if each.worker else None,
        "not_compared": each.search_error or None,
        "parts": [
            {
                "first": part.first,
                "blocks": part.blocks,
                "outcome": part.missed.value if part.missed else "found",
                "detail": part.detail,
                "seconds_before": part.seconds_before,
            }
            for part in lookup.parts
        ],
    }


def _show(console: Console, each: Explained) -> None:
    lookup = each.lookup
    namespace = f" in namespace {lookup.namespace!r}" if lookup.namespace else ""
    when = f"{ago(lookup.age_seconds)} ago"
    console.print(lookup.request, markup=False)
    console.print(f"{lookup.stage.value} at {each.place.node}{namespace}, {when}:", markup=False)
    table = new_table("blocks", "tokens", "outcome")
    size = each.worker.layout.block_tokens if each.worker else 0
    for part in lookup.parts:
        end = part.first + part.blocks
        tokens = f"{part.first * size}-{end * size - 1}" if size else ""
        table.add_row(f"{part.first}-{end - 1}" if part.blocks > 1 else str(part.first), tokens, escape(_format_outcome(part)))
    console.print(table)
    if each.search_error:
        console.print(f"Could not search other namespaces and models: {each.search_error}", markup=False)


def _format_outcome(part: LookupPart) -> str:
    if part.missed is None:
        return "found"
    when = "" if part.seconds_before is None else f" {ago(part.seconds_before)} earlier"
    return part.missed.value.replace("_", " ") + when + (f": {part.detail}" if part.detail else "")
