"""``kvferry blocks explain REQUEST``: shows a request's placement, its cache hits and the reason for each miss."""

from __future__ import annotations

import json
import time
from typing import Any

from rich.console import Console

from kvferry.cli.blocks.options import (
    ExplainConfig,
)
from kvferry.cli.blocks.session import get_optional, report_failures, with_client
from kvferry.cli.blocks.tables import ago, new_console, new_table
from kvferry.config.admin import split_link
from kvferry.proto import admin_pb2 as pb

_KEY_HINT = "To see the placement and the router's causes of misses, set KVFERRY_ADMIN_KEY or --admin-key-file."


def run(config: ExplainConfig) -> int:
    """Print the request's lookups and return the exit status. Raises NotFoundError if there is no record of it."""
    request = pb.ExplainRequestRequest(request_id=config.request, instance=config.node)
    response = with_client(config, lambda client: client.call(request, pb.ExplainRequestResponse))
    if config.json:
        print(json.dumps(_list_entries(response), indent=2))
    else:
        console = new_console()
        if response.HasField("request"):
            _show_placement(console, response.request)
            _show_misses(console, response)
        for lookup in response.lookups:
            _show(console, lookup)
        if not response.HasField("request") and _lacks_key(config):
            console.print(_KEY_HINT)
    return report_failures(config, response.failures)


def _lacks_key(config: ExplainConfig) -> bool:
    """Return whether a key would make the command call the router, which it never does with ``--daemon``."""
    _, link_key = split_link(config.router)
    return not (config.daemon or config.admin_key or config.admin_key_file or link_key)


def _list_entries(response: pb.ExplainRequestResponse) -> list[dict[str, Any]]:
    """Return one entry for each lookup. If no store made one, an entry without parts carries the router's record."""
    lookups = list(response.lookups)
    if not lookups and response.HasField("request"):
        record = response.request
        empty = pb.CacheLookup(
            request_id=record.id,
            instance=record.prefill or record.decode,
            stage="router",
            tenant=record.tenant,
            age_seconds=max(0.0, time.time() - record.time),
        )
        lookups.append(empty)
    from_router = {"misses": _list_misses(response), "placement": _describe_placement(response)}
    return [_to_json(each) | from_router for each in lookups]


def _to_json(lookup: pb.CacheLookup) -> dict[str, Any]:
    return {
        "request": lookup.request_id,
        "node": lookup.instance,
        "stage": lookup.stage,
        "namespace": lookup.tenant,
        "age_seconds": lookup.age_seconds,
        "block_tokens": lookup.block_tokens or None,
        "parts": [
            {
                "first": part.first_block,
                "blocks": part.num_blocks,
                "outcome": part.outcome,
                "detail": part.detail,
                "seconds_before": get_optional(part, "seconds_before"),
            }
            for part in lookup.parts
        ],
    }


def _list_misses(response: pb.ExplainRequestResponse) -> list[dict[str, Any]] | None:
    """Return the router's causes for the whole request, or None without its record."""
    misses = [{"cause": each.cause, "num_tokens": each.num_tokens, "detail": each.detail} for each in response.request.misses]
    return misses if response.HasField("request") else None


def _describe_placement(response: pb.ExplainRequestResponse) -> dict[str, Any] | None:
    """Return the instances that the router chose and its reason, or None if it has no record or placed nothing."""
    record = response.request
    if not record.decode:
        return None
    return {
        "prefill": record.prefill or record.decode,
        "decode": record.decode,
        "handoff": bool(record.prefill),
        "reason": record.routing.reason,
    }


def _show_placement(console: Console, record: pb.RequestRecord) -> None:
    if record.prefill:
        console.print(f"Placed on {record.prefill} for prefill, with a hand-off to {record.decode} for decode.")
    elif record.decode:
        console.print(f"Placed on {record.decode}, without a hand-off.")
    if record.routing.reason:
        console.print(record.routing.reason)


def _show_misses(console: Console, response: pb.ExplainRequestResponse) -> None:
    table = new_table("missed tokens", "cause", "meaning")
    for miss in response.request.misses:
        cause = f"{miss.cause}: {miss.detail}" if miss.detail else miss.cause
        table.add_row(str(miss.num_tokens), cause, response.miss_descriptions[miss.cause])
    if table.rows:
        console.print(table)


def _show(console: Console, lookup: pb.CacheLookup) -> None:
    tenant = f" for tenant {lookup.tenant!r}" if lookup.tenant else ""
    console.print(lookup.request_id)
    console.print(f"{lookup.stage} at {lookup.instance}{tenant}, {ago(lookup.age_seconds)} ago:")
    table = new_table("blocks", "tokens", "outcome")
    for part in lookup.parts:
        first = part.first_block
        end = part.first_block + part.num_blocks
        tokens = f"{first * lookup.block_tokens}-{end * lookup.block_tokens - 1}" if lookup.block_tokens else ""
        when = f" {ago(part.seconds_before)} earlier" if part.HasField("seconds_before") else ""
        outcome = part.outcome.replace("_", " ") + when + (f": {part.detail}" if part.detail else "")
        table.add_row(f"{first}-{end - 1}" if part.num_blocks > 1 else str(first), tokens, outcome)
    console.print(table)
