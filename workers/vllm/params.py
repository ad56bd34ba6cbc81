"""``kv_transfer_params``: what the prefill side's answer says, and the client or router puts into the request to decode. Pure.

They have the shape of NIXL's, so that routers made for it can drive a pair of ours.

A router that knows where the prefill engine's connector listens may ask both engines at once, so that KV crosses while the prompt
is computed: it makes up a ``transfer_id`` and puts it into both requests. With ``may_share`` in both, the prefill engine may
leave the end of the prompt to the other (``sharing.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kvferry.errors import InvalidRequestError, Stage, Where
from kvferry.types import RequestId

__all__ = ["Source", "name_for_others", "source_of", "told_by"]


@dataclass(frozen=True, slots=True)
class Source:
    """Who computes a prompt. engine: its id; addresses: HOST:PORT of its connector, for each of its ranks; name: what to ask it
    for; early: it may not have begun; tokens: how many of the first it computes, 0 for all; may_share: it has yet to say so."""

    engine: str
    addresses: tuple[str, ...]
    name: RequestId
    early: bool = False
    tokens: int = 0
    may_share: bool = False


def name_for_others(params: Mapping[str, Any] | None, request: RequestId) -> RequestId | None:
    """By which name another engine will ask for the KV of this request's prompt; None where none will."""
    if not params or not params.get("do_remote_decode"):
        return None
    return RequestId(str(params.get("transfer_id") or request))


def source_of(params: Mapping[str, Any] | None) -> Source | None:
    """Where to get this request's prompt from; None where it is to be computed here.

    Raises InvalidRequestError, naming the field, where a prompt is to be got and it is not said from where.
    """
    if not params or not params.get("do_remote_prefill"):
        return None
    early = "transfer_id" in params
    name = "transfer_id" if early else "remote_request_id"
    others, tokens = params.get("remote_other_ranks", []), params.get("remote_tokens")
    may_share = early and params.get("may_share") is True
    told = {"remote_other_ranks": isinstance(others, list) and all(isinstance(address, str) for address in others)}
    for field, kind in (("remote_engine_id", str), (name, str), ("remote_host", str), ("remote_port", int)):
        told[field] = isinstance(params.get(field), kind)
    for field, is_told in told.items():
        if not is_told:
            raise InvalidRequestError(
                f"kv_transfer_params has no {field}",
                where=Where(stage=Stage.DECODE),
                why="do_remote_prefill is set, so the prefill instance must be identified",
                hint="Copy kv_transfer_params from the prefill instance's response.",
                field=field,
            )
    addresses = (f"{params['remote_host']}:{params['remote_port']}", *others)
    tokens = tokens if isinstance(tokens, int) and not early else 0  # of an earlier prompt, where this one is still to come
    return Source(params["remote_engine_id"], addresses, RequestId(params[name]), early, tokens, may_share)


def told_by(source: Source, blocks: list[int]) -> dict[str, Any]:
    """What the answer to a prefill request says, for :func:`source_of` on the other side; routers look at the rest.

    ``shares_prompts`` is for them too: whether ``may_share`` would change anything.
    """
    first, *others = source.addresses
    host, _, port = first.rpartition(":")
    return {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_engine_id": source.engine,
        "remote_request_id": source.name,
        "remote_host": host,
        "remote_port": int(port),
        "remote_other_ranks": others,
        "remote_block_ids": blocks,
        "tp_size": len(source.addresses),
        "shares_prompts": source.may_share,
        **({"remote_tokens": source.tokens} if source.tokens else {}),
    }
