"""Identifies the inputs of a vLLM request that its token IDs do not describe: media, embeddings and the LoRA adapter."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from kvferry.common.protocol.digest import hash_values
from kvferry.workers import hub
from kvferry.workers.vllm.compat.runtime import watch_adapter_loads
from kvferry.workers.vllm.identity.processor import ProcessorIdentity
from kvferry.workers.vllm.messages.store import Adapter

# These server settings are hashed with a request's media, because they change how a file becomes the model's input.
_SETTINGS = ("media_io_kwargs", "mm_processor_kwargs", "mm_encoder_attn_dtype", "video_pruning_rate", "video_pruning_method")
_CONTENT_HASH = re.compile(r"[0-9a-f]{64}$")

RENAMED_PREFIX = "kvferry-again:"
"""Marks the ID of a media item that vLLM must encode again. It can occur several times, and is no part of the item's identity."""
_RENAMINGS = re.compile(f"^({RENAMED_PREFIX})+")


class MediaHasher:
    """Hashes a request's media and prompt embeddings, so that KV is reused only for the same inputs.

    ``engine`` is the ``VllmConfig``. vLLM's IDs of media items cover only the client's files, and not how they are processed.
    """

    def __init__(self, engine: Any = None) -> None:
        config = engine and engine.model_config.multimodal_config
        self._settings = json.dumps([getattr(config, name, None) for name in _SETTINGS], sort_keys=True, default=repr)
        self._processor = ProcessorIdentity(engine.model_config) if config else None
        # With the processor cache and prefix caching both off, vLLM numbers media items per request instead of hashing their
        # content.
        self._ids_are_counters = bool(
            config and not config.mm_processor_cache_gb and not engine.cache_config.enable_prefix_caching
        )

    def identify_processor(self, request: Any) -> str:
        """Return the digest of the processor of a request's media, or "" if it has none.

        It is not a part of :meth:`identify`, whose result enters the keys of stored blocks.
        """
        return self._processor.digest if self._processor and request.mm_features else ""

    def identify(self, request: Any) -> str | None:
        """Return a digest of the request's media and embeddings: empty if it has none, None if they cannot be identified."""
        if request.prompt_embeds is None and not request.mm_features:
            return ""
        if (items := self._list_items(request)) is None:
            return None
        return hash_values(self._settings, items, _hash_tensors(request.prompt_embeds), request.prompt_is_token_ids)

    def list_by_block(self, request: Any, block_tokens: int, lookahead: int = 0) -> dict[int, bytes] | None:
        """Return the digests that media and embeddings add to block keys, by block, or None if they cannot be identified.

        A media item enters the key of the block in which it begins. For this purpose a block includes the ``lookahead`` tokens
        after it, on which a draft model's KV depends. The digests are part of stored keys, so their derivation must not change.
        """
        if (items := self._list_items(request, outlives_engine=True)) is None:
            return None
        settings = self._settings
        if items and self._processor:
            if not self._processor.is_certain():
                return None
            settings += self._processor.digest
        found: dict[int, list[object]] = {}
        for item in items:
            found.setdefault(max(0, item[1] - lookahead) // block_tokens, [settings]).append(item)
        for start in range(0, 0 if request.prompt_embeds is None else len(request.prompt_embeds), block_tokens):
            span = slice(start, start + block_tokens + lookahead)
            mask = request.prompt_is_token_ids or ()
            found.setdefault(start // block_tokens, []).append((_hash_tensors(request.prompt_embeds[span]), list(mask[span])))
        return {block: hash_values(*values).encode() for block, values in found.items()}

    def _list_items(self, request: Any, *, outlives_engine: bool = False) -> list[tuple[str, int, int, object]] | None:
        """Return each media item's modality, offset, length and content ID, or None if an item cannot be identified.

        Set ``outlives_engine`` if the result enters the keys of stored blocks. An ID that the client chose is then replaced by a
        hash of the content, because the client may reuse the ID for other media.
        """
        items = []
        for feature in request.mm_features or ():
            is_hash = not self._ids_are_counters and (not outlives_engine or _CONTENT_HASH.search(feature.identifier))
            if not is_hash and feature.data is None:
                return None
            content = _RENAMINGS.sub("", feature.identifier) if is_hash else _hash_tensors(feature.data.get_data())
            items.append((feature.modality, feature.mm_position.offset, feature.mm_position.length, content))
        return items


class AdapterFiles:
    """Hashes the files of LoRA adapters for an engine with the ``LoRAConfig`` ``config``.

    The digests are part of stored keys, so their derivation must not change.
    """

    def __init__(self, config: Any = None) -> None:
        self._config = config
        # Each adapter path maps to the status of its files when they were hashed, and to their digest.
        self._hashed: dict[str, tuple[object, str]] = {}

    def hash(self, path: str) -> str | None:
        """Return the digest of the adapter at ``path``, or None if its files cannot be read."""
        local = Path(path).expanduser()
        directory = local if local.is_dir() else hub.cached(path, None, ("adapter_config.json",))
        if directory is None or not any(directory.glob("adapter_model.*")):
            return None
        try:
            files = [directory / "adapter_config.json", *sorted(directory.glob("adapter_model.*"))]
            status = [(stat.st_ino, stat.st_size, stat.st_ctime_ns) for stat in map(Path.stat, files)]
            if path not in self._hashed or self._hashed[path][0] != status:
                config = self._config
                settings = str(config.lora_dtype), sorted(config.target_modules or ()), config.enable_tower_connector_lora
                self._hashed[path] = status, hash_values(settings, *map(_hash_file, files))
        except OSError:
            return None
        return self._hashed[path][1]


class Adapters:
    """Identifies a rank's LoRA adapters by content. Names, IDs and paths differ between engines and are reused for new weights.

    Args:
        manager: vLLM's ``WorkerLoRAManager``.
        on_swap: Called when different weights replace an adapter, which makes its KV in vLLM's prefix cache stale.
        on_load: Called with the ID and the digest of each adapter that has been read.
    """

    def __init__(
        self, manager: Any, on_swap: Callable[[], None], on_load: Callable[[int, str | None], None] = lambda *_: None
    ) -> None:
        self._on_load = on_load
        self._manager = manager
        self._on_swap = on_swap
        # The content hash of each LoRA adapter at its latest load, keyed both by its ID and by its (name, path). A different hash
        # under either key shows that the adapter's weights have been replaced.
        self._digests: dict[int | tuple[str, str], str | None] = {}
        self.files = AdapterFiles(manager.lora_config)
        watch_adapter_loads(manager, self._load)

    def identify(self, adapter: Adapter) -> str | None:
        """Return the digest of the weights that a request for ``adapter`` runs with, or None if they are unknown."""
        if adapter.id in self._manager.list_adapters():
            return self._digests.get(adapter.id)
        # Hash the files of an adapter that is not loaded yet, since a decode instance loads it only after the hand-off.
        return self.files.hash(adapter.path)

    def list_loaded(self) -> dict[int, str | None]:
        """Return the digest of each loaded adapter, by its ID."""
        return {number: self._digests.get(number) for number in self._manager.list_adapters()}

    def _load(self, load: Callable[..., Any], lora_request: Any) -> Any:
        path = lora_request.lora_path
        before = self.files.hash(path)
        loaded = load(lora_request)
        digest = self.files.hash(path)
        # The adapter's content is unknown if its files changed during the load, or if the request is a subclass of LoRARequest,
        # with which RL frameworks pass tensors from memory.
        if before not in (None, digest) or type(lora_request).__name__ != "LoRARequest":
            digest = None
        keys = (lora_request.lora_int_id, (lora_request.lora_name, path))
        if any(self._digests.get(key, digest) != digest for key in keys):
            self._on_swap()
        self._digests.update(dict.fromkeys(keys, digest))
        self._on_load(lora_request.lora_int_id, digest)
        return loaded


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _hash_tensors(value: object) -> object:
    """Replace the tensors in a nested value by their hashes. Clients choose this content, so the hash is cryptographic."""
    if isinstance(value, torch.Tensor):
        content = value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
        return str(value.dtype), tuple(value.shape), hashlib.sha256(content.data).hexdigest()
    if isinstance(value, Mapping):
        return [(key, _hash_tensors(value[key])) for key in sorted(value)]
    return [*map(_hash_tensors, value)] if isinstance(value, list | tuple) else value
