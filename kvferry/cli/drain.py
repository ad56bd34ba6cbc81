"""``kvferry drain``: take nodes out of service and report their progress."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from kvferry import security
from kvferry.config import DrainConfig
from kvferry.control import Drain, DrainProgress
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, Where
from kvferry.kvstore.socket_paths import resolve_socket_dir
from kvferry.launch.http import ask_nodes
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto.codec import api, rpc
from kvferry.redact import redact

__all__ = ["run"]

# A node that has not reported completion this long after the drain timeout is considered hung.
_GRACE_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of draining one node. ``cut_off`` counts the requests and hand-offs aborted at the timeout."""

    node: str
    cut_off: int
    handed_over: int
    successor: str | None
    why: str
    error: str | None


def run(config: DrainConfig) -> int:
    """Drain the nodes and return 0 if all of them finished, otherwise 1. Raises ConfigError for an unknown node."""
    security.configure(config.mtls_dir)
    targets = _resolve_nodes(config.nodes, config.router)
    show: Callable[[str], None] = (lambda line: None) if config.json else (lambda line: print(line, flush=True))
    outcomes = asyncio.run(_drain_all(targets, config.timeout, show))
    if config.json:
        print(json.dumps([asdict(outcome) for outcome in outcomes]))
    return EXIT_FAILED if any(outcome.error for outcome in outcomes) else 0


def _resolve_nodes(nodes: Sequence[str], router: str) -> dict[str, str]:
    """Map each node to the address of its control API. The router is queried only for nodes given by name."""
    local = {node: f"unix:{resolve_socket_dir(Path(node))}/control.sock" for node in nodes if node.startswith("/")}
    named = [node for node in nodes if node not in local and not node.rpartition(":")[2].isdecimal()]
    known = dict(ask_nodes(router, lambda node: (str(node["node"]), str(node["control"])))) if named else {}
    unknown = [node for node in named if node not in known]
    if unknown:
        raise ConfigError(
            f"there is no node {', '.join(map(redact, unknown))}",
            why=f"the router at {router} knows {', '.join(sorted(known)) or 'no nodes'}",
            hint="Check the name and --router, or give the HOST:PORT of the node's control API.",
        )
    return {node: known.get(node, node) for node in nodes} | local


async def _drain_all(targets: dict[str, str], seconds: float, show: Callable[[str], None]) -> list[Outcome]:
    return await asyncio.gather(*(_drain(node, control, seconds, show) for node, control in targets.items()))


async def _drain(node: str, control: str, seconds: float, show: Callable[[str], None]) -> Outcome:
    channel = rpc.connect(control)
    last: DrainProgress | None = None
    try:
        async for progress in rpc.stream(channel, api.DRAIN, Drain(seconds), seconds + _GRACE_SECONDS, node):
            if last is None or _format_progress(progress) != _format_progress(last):
                show(f"{node} {_format_progress(progress)}")
            last = progress
        if last is None or not last.done:
            raise PeerUnavailableError("the node exited before the drain finished", where=Where(peer=node))
    except KvferryError as error:
        show(f"{node} failed to drain: {error}")
        return _outcome(node, last, error)
    finally:
        await channel.close()
    return _outcome(node, last, None)


def _outcome(node: str, last: DrainProgress | None, error: KvferryError | None) -> Outcome:
    if last is None:
        return Outcome(node, 0, 0, None, "", str(error))
    successor = str(last.successor) if last.successor else None
    return Outcome(node, last.holders, last.handed_over, successor, last.why, None if error is None else str(error))


def _format_progress(progress: DrainProgress) -> str:
    """Describe drain progress in one line."""
    running = f"{progress.holders} request{'' if progress.holders == 1 else 's'}"
    stored = f"{progress.handed_over} cached blocks migrated" + (f" to {progress.successor}" if progress.successor else "")
    if progress.why and progress.done:
        stored += f" ({progress.why})"
    if not progress.done:
        return f"is draining: {running} in flight, {stored}"
    return f"has drained{f', aborting {running}' if progress.holders else ''}: {stored}"
