"""Keeps a copy of the routers' wanted weights on this instance, and examines a checkpoint before they have it loaded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from urllib.parse import unquote

import msgspec
from safetensors import SafetensorError

from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.wanted_weights import PATH, REQUIRED_HEADER, REVISION_HEADER, Copy, Query, Reply
from kvferry.errors import InvalidRequestError, ModelFilesError
from kvferry.workers.client.manifest import Handle
from kvferry.workers.client.outline import decode_outline
from kvferry.workers.file_digests import hash_files
from kvferry.workers.loaded_files import find_consolidated, find_directory, find_pickles, find_safetensors
from kvferry.workers.models import hash_weight_files
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, get_header, read_body, respond
from kvferry.workers.tensor_fit import find_misfit, is_examined, read_checkpoint, read_model, translate_state_dict
from kvferry.workers.withdrawal.middleware import is_signed

_OTHER_SUFFIXES = (".bin", ".gguf", ".pt", ".pth", ".tensors")


class WantedWeightsMiddleware:
    """Serves :mod:`kvferry.common.protocol.wanted_weights`. Each API server has its own copy, which routers keep current.

    ``model`` is the checkpoint from which the engine started. If its files are on this host, later ones must replace its tensors.
    With ``reads_both_formats``, they may be in Mistral's format instead of Hugging Face's. ``start_only_format`` is the
    engine's ``--load-format`` if that can load no later checkpoint.
    """

    def __init__(self, app: App, model: str = "", *, start_only_format: str = "", reads_both_formats: bool = False) -> None:
        self._app = app
        self._model = model
        self._start_only_format = start_only_format
        self._reads_both_formats = reads_both_formats
        self._copy = Copy()
        self._origin = ""
        if model:  # Its files may be removed before the first update, and read_model remembers them.
            read_model(find_directory(model, None))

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
        digest, problem = await asyncio.to_thread(self._examine_checkpoint, query.checkpoint) if query.checkpoint else ("", "")
        if query.handle:
            problem = await asyncio.to_thread(_examine_handle, query.handle, self._model)
        origin = "" if query.checkpoint is None else await asyncio.to_thread(self._hash_origin)
        await respond(send, 200, msgspec.json.encode(Reply(self._copy, digest, problem, origin)))

    def _examine_checkpoint(self, checkpoint: str) -> tuple[str, str]:
        if self._start_only_format:
            return "", f"the engine cannot reload with --load-format {self._start_only_format}. Use a handle, or restart it"
        return _examine(checkpoint, self._model, reads_both_formats=self._reads_both_formats)

    def _hash_origin(self) -> str:
        if self._model and not self._origin:
            self._origin, _ = _examine(str(find_directory(self._model, None)))
        return self._origin


class RequiredWeightsMiddleware:
    """Refuses a router's request if the weights have changed since its last health check. ``has_weights`` takes a version."""

    def __init__(self, app: App, has_weights: Callable[[str], Awaitable[bool]]) -> None:
        self._app = app
        self._has_weights = has_weights

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        required = get_header(scope, REQUIRED_HEADER.encode()) if scope["type"] == "http" else ""
        if required and not await self._has_weights(unquote(required)):
            # Routers take this for a pause, so they run the request elsewhere and blame no instance.
            await respond(send, 503, b'{"error": {"message": "Generation is paused until the instance has the wanted weights"}}')
        else:
            await self._app(scope, receive, send)


def _examine(checkpoint: str, model: str = "", *, reads_both_formats: bool = False) -> tuple[str, str]:
    """Return a checkpoint's digest, and why it cannot be loaded. Both are empty for one that is not on this host."""
    directory = Path(checkpoint)
    try:
        if not directory.is_dir():
            is_local = checkpoint.startswith(("/", "."))
            return "", "it is not a directory" if is_local else ""
        if is_examined(checkpoint):
            digest = hash_weight_files(_list_candidates(directory))
            misfit = _find_misfit(directory, model, reads_both_formats=reads_both_formats) if model else ""
            return "" if misfit else digest, misfit
        others = sorted(each for each in directory.iterdir() if each.suffix in _OTHER_SUFFIXES)
        if not others:
            return "", "it has no weight files"
        return hash_values(hash_files(find_pickles(directory, "auto") or others)), ""
    except ModelFilesError as error:
        return "", error.why or error.what
    except (OSError, SafetensorError, ValueError) as error:
        return "", getattr(error, "strerror", None) or "it is not a valid path"


def _examine_handle(handle: str, model: str) -> str:
    """Return why published weights cannot be loaded, or ""."""
    try:
        outline = Handle.parse(handle).outline
        if not (outline and model):
            return ""
        _, misfit = translate_state_dict(read_model(find_directory(model, None)), decode_outline(outline))
        return misfit
    except InvalidRequestError:
        return "it is not a string that publish_weights has returned"


def _find_misfit(checkpoint: Path, model: str, *, reads_both_formats: bool) -> str:
    expected = read_model(find_directory(model, None))
    update = read_checkpoint(checkpoint, is_tied=expected.is_tied)
    if reads_both_formats:
        expected = expected.in_format_of(update.tensors.keys())
    return find_misfit(expected, update)


def _list_candidates(directory: Path) -> list[Path]:
    """Return the safetensors files that an engine may load, which depend on its ``--load-format``."""
    shards = find_safetensors(directory)
    consolidated = find_consolidated(directory)
    if consolidated:  # A download in Mistral's format can include the index of the other format without its shards.
        shards = [each for each in shards if each.is_file()]
    return sorted({*shards, *consolidated})
