"""Keeps a copy of the routers' wanted weights on this instance, and examines a checkpoint before they have it loaded."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
from safetensors import SafetensorError, safe_open

from kvferry.common.protocol.wanted_weights import PATH, REVISION_HEADER, Copy, Query, Reply
from kvferry.errors import ModelFilesError
from kvferry.workers.loaded_files import find_consolidated, find_safetensors
from kvferry.workers.models import hash_weight_files
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header, read_body, respond
from kvferry.workers.withdrawal.middleware import is_signed


class WantedWeightsMiddleware:
    """Serves :mod:`kvferry.common.protocol.wanted_weights`. Each API server has its own copy, which routers keep current.

    ``model`` is the checkpoint from which the engine started. If it is a local directory, later ones must fit its shapes.
    """

    def __init__(self, app: App, model: str = "") -> None:
        self._app = app
        self._model = model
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
        digest, problem = await asyncio.to_thread(_examine, query.checkpoint, self._model) if query.checkpoint else ("", "")
        await respond(send, 200, msgspec.json.encode(Reply(self._copy, digest, problem)))


def _examine(checkpoint: str, model: str = "") -> tuple[str, str]:
    """Return a checkpoint's digest, and why it cannot be loaded. Both are empty for one that only the engine can examine."""
    directory = Path(checkpoint)
    try:
        if not directory.is_dir():
            is_local = checkpoint.startswith(("/", "."))
            return "", "it is not a directory" if is_local else ""
        if any(directory.glob("*.safetensors*")):
            digest = hash_weight_files(_list_candidates(directory))
            misfit = _find_misfit(directory, Path(model)) if model else ""
            return "" if misfit else digest, misfit
        has_other_format = any(each.suffix in (".bin", ".gguf", ".pt", ".pth", ".tensors") for each in directory.iterdir())
        return "", "" if has_other_format else "it has no weight files"
    except ModelFilesError as error:
        return "", error.why or error.what
    except (OSError, ValueError) as error:
        return "", getattr(error, "strerror", None) or "it is not a valid path"


def _find_misfit(checkpoint: Path, model: Path) -> str:
    """Describe a tensor whose shape is not the model's. vLLM would load a part of a larger one, and generate wrong text."""
    try:
        expected = _read_shapes(model)
    except (ModelFilesError, OSError, SafetensorError):  # A trainer may have removed or overwritten the first checkpoint.
        return ""
    for (name, dtype), shape in _read_shapes(checkpoint).items():
        if expected.get((name, dtype), shape) != shape:
            return f"its tensor {name!r} has the shape {shape}, but the model's has {expected[name, dtype]}"
    return ""


def _read_shapes(directory: Path) -> dict[tuple[str, str], list[int]]:
    """Return the shapes of a checkpoint's tensors by name and dtype, because quantization can change a shape."""
    shapes = {}
    for path in _list_candidates(directory):
        with safe_open(path, framework="numpy") as file:
            for name in file.keys():  # noqa: SIM118 - the file is not iterable
                tensor = file.get_slice(name)
                shapes[name, tensor.get_dtype()] = tensor.get_shape()
    return shapes


def _list_candidates(directory: Path) -> list[Path]:
    """Return the safetensors files that an engine may load, which depend on its ``--load-format``."""
    shards = find_safetensors(directory)
    consolidated = find_consolidated(directory)
    if consolidated:  # A download in Mistral's format can include the index of the other format without its shards.
        shards = [each for each in shards if each.is_file()]
    return sorted({*shards, *consolidated})
