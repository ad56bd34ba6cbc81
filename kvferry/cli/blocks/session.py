"""What the actions of ``kvferry blocks`` share: connecting, building a prefix query, and reporting failed nodes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

from kvferry.cli.admin_client import AdminClient, RouterApi, connect
from kvferry.cli.blocks.options import NodesConfig, PromptConfig
from kvferry.cli.blocks.tables import new_console
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb

T = TypeVar("T")


def with_client(config: NodesConfig, use: Callable[[AdminClient], Awaitable[T]], *, needs_admin: bool = True) -> T:
    async def run() -> T:
        async with connect(RouterApi(config.router, config), config.daemon, needs_admin=needs_admin) as client:
            return await use(client)

    return asyncio.run(run())


def is_key(prompt: str) -> bool:
    """Return whether a PROMPT argument is a block key (8 to 32 hex digits) rather than text."""
    return re.fullmatch("[0-9a-f]{8,32}", prompt) is not None


def build_query(config: PromptConfig) -> pb.PrefixQuery:
    if is_key(config.prompt):
        return pb.PrefixQuery(key=config.prompt)
    text = config.prompt.encode(errors="replace").decode()  # Arguments need not be valid UTF-8.
    return pb.PrefixQuery(text=text, model=config.model, chat=config.chat, tenant=config.namespace)


def get_optional(message: Any, name: str) -> Any:
    """Return an optional field's value, or None if it is absent."""
    return getattr(message, name) if message.HasField(name) else None


def report_failures(config: NodesConfig, results: Iterable[pb.InstanceFailure | pb.InstanceResult]) -> int:
    """Print one line for each node that failed, unless the output is JSON. Return the exit status."""
    errors = {each.instance: each.error for each in results if each.error}
    for name in () if config.json else errors:
        new_console().print(f"Request to {name} failed: {errors[name]}", style="red")
    return EXIT_FAILED if errors else 0
