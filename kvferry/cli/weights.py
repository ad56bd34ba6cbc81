"""``kvferry weights``: brings a model's instances to a version of its weights, or shows which weights they have."""

from __future__ import annotations

import asyncio
import sys

from kvferry.cli.admin_client import AdminClient, RouterApi
from kvferry.common.printable import escape_unprintable
from kvferry.config.tools import WeightsConfig
from kvferry.errors import ConfigError
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb


def run(config: WeightsConfig) -> int:
    """Return 0 if all was done, and otherwise 1. Raises KvferryError."""
    request = pb.UpdateWeightsRequest(
        version=config.version,
        checkpoint=config.checkpoint,
        handle=config.handle,
        like_instance=config.like,
        hold_requests=config.hold_requests,
        clear=config.clear,
        rolling=config.rolling,
        in_flight=config.in_flight,
    )
    is_update = bool(request.ListFields())
    if is_update:
        _validate(config)
    client = AdminClient(RouterApi(config.router, config).send)
    if not is_update:
        return asyncio.run(_show(client, config.model))
    request.model = config.model
    request.background = True
    try:
        return asyncio.run(_update(client, request))
    except KeyboardInterrupt:
        print("kvferry: if the router has received the update, it goes on. `kvferry weights` shows how far.", file=sys.stderr)
        raise


def _validate(config: WeightsConfig) -> None:
    """Raise ConfigError, in the command's own terms, unless the arguments say which weights are wanted."""
    if not config.version and (config.checkpoint or config.handle):
        flag = "--checkpoint DIR" if config.checkpoint else "--handle HANDLE"
        raise ConfigError("VERSION is missing", hint=f"Name the weights: kvferry weights VERSION {flag}")
    if sum(map(bool, (config.version, config.like, config.clear))) != 1:
        raise ConfigError("give exactly one of VERSION, --like and --clear")


async def _update(client: AdminClient, request: pb.UpdateWeightsRequest) -> int:
    last_line = ""

    def show(operation: pb.Operation) -> None:
        nonlocal last_line
        if operation.summary != last_line:
            last_line = operation.summary
            _print(last_line)

    started = await client.call(request, pb.UpdateWeightsResponse)
    operation = await client.follow(started.operation, show)
    problems = [f"{each.instance}: {each.error}" for each in operation.results]
    for line in filter(None, (*operation.notes, *(problems or [operation.error]))):
        _print(line)
    return EXIT_FAILED if operation.error else 0


async def _show(client: AdminClient, model: str) -> int:
    cluster = await client.call(pb.GetClusterRequest(), pb.GetClusterResponse)
    listing = await client.list_all(pb.ListInstancesRequest(), pb.ListInstancesResponse)
    instances = [each for each in listing.instances if each.url]
    models = [model] if model else sorted({*cluster.wanted_weights, *(each.model for each in instances)})
    for name in models:
        wanted = cluster.wanted_weights.get(name)
        _print(f"{name}: {wanted} is wanted" if wanted else f"{name}: any weights may serve")
        for instance in instances:
            if instance.model == name:
                state = instance.state.replace("_", " ")
                cause = f": {instance.cause}" if instance.cause else ""
                _print(f"  {instance.name}: {instance.weights or 'unknown weights'}, {state}{cause}")
    if not models:
        _print("There is no vLLM or SGLang instance.")
    return 0


def _print(line: str) -> None:
    print(escape_unprintable(line), flush=True)
