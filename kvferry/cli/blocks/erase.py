"""``kvferry blocks erase``: erases stored KV in the whole fleet, and shows the progress."""

from __future__ import annotations

import json
import math
import sys
import time

from kvferry.cli.admin_client import AdminClient
from kvferry.cli.blocks.options import EraseConfig
from kvferry.cli.blocks.session import with_client
from kvferry.common.printable import escape_unprintable
from kvferry.errors import ConfigError
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb

_LINE_SECONDS = 1.0


def run(config: EraseConfig) -> int:
    """Return 0 once the data has left every sidecar and tier, and otherwise 1. Raises ConfigError unless it is confirmed."""
    if config.node:
        raise ConfigError("an erase covers the whole fleet", hint="Remove --node, or use `kvferry blocks evict`.")
    what = _describe(config)
    if not config.yes:
        _confirm(what)
    operation = with_client(config, lambda client: _erase(client, config))
    if config.json:
        print(json.dumps(_to_json(operation), indent=2))
    else:
        problems = [f"{each.instance}: {each.error}" for each in operation.results if each.error]
        for line in filter(None, (operation.summary, *(problems or [operation.error]), *operation.notes)):
            print(escape_unprintable(line))
    return EXIT_FAILED if operation.error else 0


def _describe(config: EraseConfig) -> str:
    choices = {
        f"the stored KV of tenant {config.tenant!r}": config.tenant,
        "all stored KV that has no tenant": config.no_tenant,
        f"the stored KV of model {config.model!r}": config.model,
        f"the stored KV of weights {', '.join(config.weights)}": config.weights,
        "all stored KV": config.everything,
    }
    chosen = [description for description, value in choices.items() if value]
    if len(chosen) != 1:
        raise ConfigError("give exactly one of --tenant, --no-tenant, --model, --weights and --everything")
    return chosen[0]


def _confirm(what: str) -> None:
    if not sys.stdin.isatty():
        raise ConfigError(f"erasing {what} cannot be undone", hint="Confirm it with --yes.")
    question = f"Erase {what} from all sidecars and tiers? This cannot be undone. [y/N] "
    print(escape_unprintable(question), end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ConfigError("nothing was erased")


async def _erase(client: AdminClient, config: EraseConfig) -> pb.Operation:
    last_line = ""
    shown_at = -math.inf

    def show(operation: pb.Operation) -> None:
        nonlocal last_line, shown_at
        is_due = operation.summary != last_line and time.monotonic() - shown_at >= _LINE_SECONDS
        if is_due and operation.state == "running" and not config.json:
            last_line = operation.summary
            shown_at = time.monotonic()
            print(escape_unprintable(last_line), flush=True)

    request = pb.EraseCacheRequest(
        tenant=config.tenant,
        no_tenant=config.no_tenant,
        model=config.model,
        weights=config.weights,
        everything=config.everything,
        background=True,
    )
    started = await client.call(request, pb.EraseCacheResponse)
    return await client.follow(started.operation, show)


def _to_json(operation: pb.Operation) -> dict[str, object]:
    return {
        "blocks": operation.num_blocks_done,
        "unattributed_blocks": operation.num_blocks_unattributed,
        "nodes": [{"node": each.instance, "blocks": each.num_blocks, "error": each.error or None} for each in operation.results],
        "notes": list(operation.notes),
        "error": operation.error or None,
    }
