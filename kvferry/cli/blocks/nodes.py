"""Finds daemons and calls their control API directly, so that tenant data never passes through the router's HTTP port."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from rich.console import Console
from rich.markup import escape

from kvferry.cli.blocks.options import NodesConfig
from kvferry.control import Empty
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, Where
from kvferry.launch.http import ask_nodes
from kvferry.node import NodeStatus
from kvferry.proto.codec import api, rpc

__all__ = ["Asked", "Place", "ask", "ask_all", "is_selected", "places", "show_silent", "statuses"]

_RPC_SECONDS = 5.0
_POOL_SUFFIX = re.compile(r"\.(rank|store)\d+$")

A = TypeVar("A")


@dataclass(frozen=True, slots=True)
class Place:
    """A node's name and the address of its control API."""

    node: str
    control: str


@dataclass(frozen=True, slots=True)
class Asked(Generic[A]):
    """One node's response to an RPC, or the error that the call raised."""

    place: Place
    answer: A | KvferryError


def is_selected(node: str, selector: str) -> bool:
    """Return whether the --node value ``selector`` is empty, names ``node``, or names the sidecar that hosts it."""
    return selector in ("", node, _POOL_SUFFIX.sub("", node))


async def places(config: NodesConfig) -> list[Place]:
    """Return the nodes that --router or --daemon provides, filtered by --node.

    Raises:
        ConfigError: No node matches.
        PeerUnavailableError: The router or all of the given daemons are unreachable.
    """
    if config.daemon:
        known = [
            Place(answer.info.address.node if isinstance(answer, NodeStatus) else target, target)
            for target, answer in (await statuses(config.daemon)).items()
        ]
    else:
        known = await asyncio.to_thread(ask_nodes, config.router, lambda node: Place(str(node["node"]), str(node["control"])))
    found = [place for place in known if is_selected(place.node, config.node)]
    if not found:
        names = ", ".join(place.node for place in known) or "none"
        raise ConfigError(f"unknown node {config.node!r}" if config.node else "no nodes found", why=f"known nodes: {names}")
    return found


async def statuses(targets: Sequence[str]) -> dict[str, NodeStatus | KvferryError]:
    """Fetch the status of the daemon at each control address. Raises PeerUnavailableError if none responds."""
    asked = await ask_all([Place(target, target) for target in targets], api.GET_STATUS, Empty())
    errors = {each.place.control: each.answer for each in asked if isinstance(each.answer, KvferryError)}
    if len(errors) == len(asked):
        target, error = next(iter(errors.items()))
        raise PeerUnavailableError(
            f"cannot reach a daemon at {target}",
            where=Where(peer=target),
            why=error.why or error.what,
            hint="Use the HOST:PORT that the daemon logs as control= at start-up.",
        ) from error
    return {each.place.control: each.answer for each in asked}


async def ask(target: str, method: rpc.Rpc[Any, A], request: object) -> A:
    """Make one RPC on a temporary channel. Raises KvferryError if it fails or times out."""
    channel = rpc.connect(target)
    try:
        return await rpc.call(channel, method, request, _RPC_SECONDS, target)
    finally:
        await channel.close()


async def ask_all(asked: Sequence[Place], method: rpc.Rpc[Any, A], request: object) -> list[Asked[A]]:
    """Send the same RPC to all given nodes concurrently and return each response or error."""

    async def call(place: Place) -> Asked[A]:
        try:
            answer = await ask(place.control, method, request)
        except KvferryError as error:
            return Asked(place, error)
        return Asked(place, answer)

    return list(await asyncio.gather(*map(call, asked)))


def show_silent(console: Console, asked: Iterable[Asked[Any]]) -> None:
    """Print one line for each node whose RPC failed."""
    for each in asked:
        if isinstance(each.answer, KvferryError):
            console.print(f"[red]Request to {escape(each.place.node)} failed: {escape(str(each.answer))}[/red]")
