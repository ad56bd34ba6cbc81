"""Carries a pull as the gRPC calls of release 0.7 and earlier. Current sidecars serve those too, where the channel fails."""

from __future__ import annotations

import grpc.aio

from kvferry.control import FindBlocks, ReadBlocks
from kvferry.handoff import Ticket
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, StorePull
from kvferry.kvstore.value_batches import FindValues
from kvferry.proto.codec import api, rpc


async def pull_by_rpc(channel: grpc.aio.Channel, peer: str, pull: StorePull, ticket: Ticket | None) -> PullAnswer:
    """Return the answer that ``peer`` would give to a pull. Raises ProtocolError for values from release 0.6 or earlier."""
    num_wanted = len(ticket.grant.blocks) if ticket else 0
    keys = pull.keys[:num_wanted]
    heads = pull.heads
    answer = PullAnswer()
    if not pull.keys:
        keys = await rpc.call(channel, api.FIND_VALUES, FindValues(heads, pull.namespace, pull.max_blocks), pull.seconds, peer)
        heads = tuple(filter(set(heads).__contains__, keys))
        answer = PullAnswer(0, keys)
    if ticket is not None and len(keys) == num_wanted:
        wanted = ReadBlocks(ticket, keys, pull.is_background, pull.saved_seconds, pull.namespace, heads, pull.idle_seconds)
        response = await rpc.call(channel, api.READ_BLOCKS, wanted, pull.seconds, peer)
        if response.report is None:
            return PullAnswer(response.stored)
        answer = PullAnswer(num_wanted, answer.keys, response.report)
    # Only holders of release 0.8 or later are asked for more than a grant takes. Earlier ones list all keys in the directory.
    if len(pull.keys) > num_wanted:
        num_more = await rpc.call(channel, api.FIND_BLOCKS, FindBlocks(pull.keys[num_wanted:], disk=True), pull.seconds, peer)
        answer = PullAnswer(num_wanted + num_more, report=answer.report)
    return answer
