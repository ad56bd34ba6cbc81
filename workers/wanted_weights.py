"""Keeps a copy of the routers' wanted weights on this instance, and examines a checkpoint before they have it loaded."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from kvferry.common.protocol.wanted_weights import PATH, REVISION_HEADER, Copy, Query, Reply
from kvferry.errors import ModelFilesError
from kvferry.workers.loaded_files import find_consolidated, find_safetensors
from kvferry.workers.models import hash_weight_files
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, read_body, respond
from kvferry.workers.withdrawal.middleware import is_signed


class WantedWeightsMiddleware:
    """Serves :mod:`kvferry.common.protocol.wanted_weights`. Each API server has its own copy, which routers keep current."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._copy = Copy()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        path = scope["path"] if scope["type"] == "http" else ""
        if path.removeprefix(scope.get("root_path", "")) == PATH:
            await self._serve_query(scope, receive, send)
        elif path.endswith(("/health", "/ready")):
            await self._app(scope, receive, add_header(send, REVISION_HEADER, str(self._copy.revision)))
        else:
            await self._app(scope, receive, send)

    async def _serve_query(self, scope: Message, receive: Receive, send: Send) -> None:
        body, _ = await read_body(receive)
        if not is_signed(scope, body):
            await respond(send, 403, b'{"error": "the body is not signed with this engine\'s KVFERRY_AUDIT_KEY"}')
            return
        try:
            query = msgspec.json.decode(body, type=Query)
        except (msgspec.DecodeError, ValueError, RecursionError):
            await respond(send, 400, b'{"error": "the body is not a query about the wanted weights"}')
            return
        if query.copy.revision > self._copy.revision:
            self._copy = query.copy
        digest, problem = await asyncio.to_thread(_examine, query.checkpoint) if query.checkpoint else ("", "")
        await respond(send, 200, msgspec.json.encode(Reply(self._copy, digest, problem)))


def _examine(checkpoint: str) -> tuple[str, str]:
    """Return a checkpoint's digest, and why it cannot be loaded. Both are empty for one that only the engine can examine."""
    directory = Path(checkpoint)
    try:
        if not directory.is_dir():
            is_local = checkpoint.startswith(("/", "."))
            return "", "it is not a directory" if is_local else ""
        if any(directory.glob("*.safetensors*")):
            return hash_weight_files(_list_candidates(directory)), ""
        has_other_format = any(each.suffix in (".bin", ".gguf", ".pt", ".pth", ".tensors") for each in directory.iterdir())
        return "", "" if has_other_format else "it has no weight files"
    except ModelFilesError as error:
        return "", error.why or error.what
    except (OSError, ValueError) as error:
        return "", getattr(error, "strerror", None) or "it is not a valid path"


def _list_candidates(directory: Path) -> list[Path]:
    """Return the safetensors files that an engine may load, which depend on its ``--load-format``."""
    shards = find_safetensors(directory)
    consolidated = find_consolidated(directory)
    if consolidated:  # A download in Mistral's format can include the index of the other format without its shards.
        shards = [each for each in shards if each.is_file()]
    return sorted({*shards, *consolidated})
