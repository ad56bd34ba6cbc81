"""Reads a fleet's state from a router, and prints it."""

from __future__ import annotations

import asyncio
import json
from functools import partial

from google.protobuf.json_format import MessageToDict

from kvferry.cli.admin_client import AdminClient, RouterApi
from kvferry.cli.blocks.tables import new_console
from kvferry.cli.fleet_status.snapshot import Snapshot
from kvferry.cli.fleet_status.tables import print_snapshot
from kvferry.config.status import StatusConfig
from kvferry.launch.status import EXIT_FAILED
from kvferry.proto import admin_pb2 as pb


def run(config: StatusConfig) -> int:
    """Return 1 if something is wrong, and otherwise 0. Raises KvferryError if the router is unreachable or refuses the key."""
    snapshot = asyncio.run(_fetch(config))
    if config.json:
        print(_encode(snapshot))
    else:
        print_snapshot(new_console(), snapshot)
    return 0 if snapshot.health.is_good else EXIT_FAILED


async def _fetch(config: StatusConfig) -> Snapshot:
    client = AdminClient(RouterApi(config.router, config).send)
    await client.call(pb.GetSessionRequest(), pb.GetSessionResponse)  # Its short timeout soon reveals a router that hangs.
    # Three of these read the sidecars. Together, they wait only once for a sidecar that is frozen.
    cluster, listing, traffic, savings = await asyncio.gather(
        client.call(pb.GetClusterRequest(), pb.GetClusterResponse),
        client.list_all(pb.ListInstancesRequest(), pb.ListInstancesResponse),
        client.call(pb.GetTimeSeriesRequest(), pb.GetTimeSeriesResponse),
        client.call(pb.GetSavingsRequest(), pb.GetSavingsResponse),
    )
    return Snapshot(cluster, listing.instances, traffic, savings)


def _encode(snapshot: Snapshot) -> str:
    convert = partial(MessageToDict, always_print_fields_with_no_presence=True, preserving_proto_field_name=True)
    fields = {
        "status": snapshot.health.name.lower(),
        "cluster": convert(snapshot.cluster),
        "instances": list(map(convert, snapshot.instances)),
        "traffic": convert(snapshot.traffic),
        "savings": convert(snapshot.savings),
    }
    return json.dumps(fields, indent=2)
