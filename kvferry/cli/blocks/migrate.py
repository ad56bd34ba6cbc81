"""``kvferry blocks migrate``: copies or moves a cached prefix to another node."""

from __future__ import annotations

import json
from functools import partial

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from kvferry.cli.admin_client import AdminClient
from kvferry.cli.blocks.options import (
    MigrateConfig,
)
from kvferry.cli.blocks.session import build_query, is_key, with_client
from kvferry.cli.blocks.tables import new_console
from kvferry.common.printable import escape_unprintable
from kvferry.common.terminal import create_console
from kvferry.errors import error_class, read_reason
from kvferry.proto import admin_pb2 as pb


def run(config: MigrateConfig) -> int:
    """Migrate the prefix and print the result. Raises the KvferryError with which the migration failed."""
    done = with_client(config, partial(_migrate, config))
    if done.error:
        raise error_class(read_reason(done.error_reason))(done.error)
    if config.json:
        ends = {"key": config.prompt if is_key(config.prompt) else done.key, "from": done.instance, "to": done.destination}
        print(
            json.dumps({**ends, "blocks": done.num_blocks, "copied": done.num_blocks_copied, "evicted": done.num_blocks_evicted})
        )
    else:
        new_console().print(done.summary)
    return 0


async def _migrate(config: MigrateConfig, client: AdminClient) -> pb.Operation:
    request = pb.MigratePrefixRequest(
        prefix=build_query(config), instance=config.node, destination=config.to, move=config.move, background=True
    )
    started = (await client.call(request, pb.MigratePrefixResponse)).operation
    console = create_console(stderr=True)
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task(f"blocks on {escape_unprintable(config.to)}", total=None)
        return await client.follow(
            started, lambda each: bar.update(task, completed=each.num_blocks_done, total=each.num_blocks or None)
        )
