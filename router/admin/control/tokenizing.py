"""Tokenizes the text of a search: on an engine or, if none can be called, with the model's files."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from kvferry.errors import InvalidRequestError, ModelFilesError
from kvferry.node import WorkerInfo
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Fleet, Member, list_pools


async def tokenize(fleet: Fleet, members: Sequence[Member], model: str, query: pb.PrefixQuery) -> Sequence[int]:
    """Return the token IDs of the query's text. Raises KvferryError."""
    prompt = {"messages": [{"role": "user", "content": query.text}]} if query.chat else {"prompt": query.text}
    engines = [engine for _, pool in list_pools(members) if pool.status and (engine := pool.status.info.engine)]
    engines = [each for each in engines if each.worker.model == model]
    if not engines or any(each.url for each in engines):
        return await fleet.tokenize({"model": model, **prompt})
    return await asyncio.to_thread(_tokenize_from_files, engines[0].worker, query)


def _tokenize_from_files(worker: WorkerInfo, query: pb.PrefixQuery) -> Sequence[int]:
    what = "cannot tokenize the text, because the engines have no API server"
    try:
        from kvferry.common import tokenizer  # The command line also runs without these libraries.

        text = tokenizer.load(Path(worker.model_dir))
    except ImportError as error:
        raise InvalidRequestError(what, why=str(error), hint="Install kvferry[router].", field="text") from error
    except ModelFilesError as error:
        hint = "Mount the model at the engines' path, or search by key, token IDs or request ID."
        raise InvalidRequestError(what, why=error.what, hint=hint, field="text") from error
    if query.chat:
        return text.chat_prompt([{"role": "user", "content": query.text}], worker.context)
    return text.completion_prompt(query.text, worker.context)
