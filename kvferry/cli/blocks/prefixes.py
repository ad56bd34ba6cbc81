"""Finds each node's cached prefix of a text. The router tokenizes the text; block keys are computed locally."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from kvferry.cli.blocks.nodes import Asked, Place, ask, ask_all, places
from kvferry.cli.blocks.options import PromptConfig
from kvferry.control import Empty, FindBlocks
from kvferry.errors import ConfigError, InvalidRequestError, KvferryError, PeerUnavailableError, ProtocolError
from kvferry.keys import BlockKey, Namespace, block_keys
from kvferry.launch.http import get
from kvferry.node import NodeStatus, WorkerInfo
from kvferry.proto.codec import api

__all__ = ["StoredText", "is_key", "stored_text"]

_KEY = re.compile("[0-9a-f]{8,32}")


@dataclass(frozen=True, slots=True)
class StoredText:
    """A text's match on one node: the ``keys`` of its full blocks, of which the first ``stored`` are cached."""

    keys: tuple[BlockKey, ...]
    stored: int
    block_tokens: int


def is_key(prompt: str) -> bool:
    """Return whether a PROMPT argument is a block key (8 to 32 hex digits) rather than text."""
    return _KEY.fullmatch(prompt) is not None


async def stored_text(config: PromptConfig, *, disk: bool = False) -> list[Asked[StoredText]]:
    """Look up the text on each selected node that serves the model. With ``disk``, include the disk tier.

    Raises ConfigError if the model is unknown or ambiguous, and another KvferryError if the router cannot tokenize the text.
    """
    responses = await ask_all(await places(config), api.GET_STATUS, Empty())
    failed: list[Asked[StoredText]] = [
        Asked(each.place, each.answer) for each in responses if isinstance(each.answer, KvferryError)
    ]
    workers = {
        each.place: each.answer.info.worker
        for each in responses
        if isinstance(each.answer, NodeStatus) and each.answer.info.worker is not None
    }
    model = _select_model(config.model, {worker.model for worker in workers.values()})
    tokens = await asyncio.to_thread(_tokenize, config, model)
    serving = [(place, worker) for place, worker in workers.items() if worker.model == model]
    return [
        *await asyncio.gather(*(_look_up(place, worker, config.namespace, tokens, disk) for place, worker in serving)),
        *failed,
    ]


async def _look_up(place: Place, worker: WorkerInfo, namespace: str, tokens: tuple[int, ...], disk: bool) -> Asked[StoredText]:
    size = worker.layout.block_tokens
    keys = tuple(block_keys(Namespace(namespace), worker.fingerprint, size, tokens))
    try:
        stored = await ask(place.control, api.FIND_BLOCKS, FindBlocks(keys, disk=disk))
    except KvferryError as error:
        return Asked(place, error)
    return Asked(place, StoredText(keys, stored, size))


def _select_model(name: str, served: Collection[str]) -> str:
    if name in served:
        return name
    if not name and len(served) == 1:
        return next(iter(served))
    what = f"unknown model {name!r}" if name else "cannot determine which model to use"
    raise ConfigError(what, why=f"served models: {', '.join(sorted(served)) or 'none'}", hint="Select one with --model.")


def _tokenize(config: PromptConfig, model: str) -> tuple[int, ...]:
    text, router = config.prompt, config.router.rstrip("/")
    prompt: dict[str, Any] = {"messages": [{"role": "user", "content": text}]} if config.chat else {"prompt": text}
    status, body = get(f"{router}/tokenize", json.dumps({"model": model, **prompt}).encode())
    if status is None:
        raise PeerUnavailableError(f"cannot reach a router at {router}", hint="Set --router, which is needed to tokenize text.")
    if status != 200:
        raise InvalidRequestError(
            f"the router at {router} could not tokenize the text", why=_read_error_message(body), field="PROMPT"
        )
    try:
        return tuple(int(token) for token in json.loads(body)["tokens"])
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"{router}/tokenize returned no tokens", hint="Check that --router is a kvferry router.") from error


def _read_error_message(body: bytes) -> str:
    try:
        return str(json.loads(body)["error"]["message"])
    except (ValueError, KeyError, TypeError):
        return "the server is not a compatible kvferry router"
