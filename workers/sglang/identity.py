"""Identifies the model and the current weights of an SGLang scheduler process.

The fingerprint covers the checkpoint that the server started from. Later weights are known only by SGLang's ``weight_version``,
so an update that leaves it unchanged makes them unidentified.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, wraps
from pathlib import Path
from typing import Any

from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import get_model, get_server_args, get_serving

from kvferry.errors import ModelFilesError
from kvferry.workers import hub
from kvferry.workers.models import hash_checkpoint, read_json, weight_files

__all__ = ["Identity", "get_identity"]

_DEFAULT_VERSION = "default"
_FILE_FORMATS = ("auto", "fastsafetensors", "runai_streamer", "safetensors")


class Identity:
    """The identity of this process. Its attributes may be read from any thread.

    Attributes:
        fingerprint: The same on every rank, and independent of the page size.
        num_updates: Number of weight updates that have started.

    Raises:
        ModelFilesError: The model's config.json is not on this host.
    """

    def __init__(self) -> None:
        model, config = get_model(), ModelConfig.from_server_args(get_server_args())
        self.model_dir = Path(model.model_path)
        if not self.model_dir.is_dir():
            self.model_dir = hub.cached(model.model_path, model.revision, ("config.json",)) or self.model_dir
        settings = read_json(self.model_dir, "config.json") | json.loads(model.json_model_override_args)
        base = hash_checkpoint(settings, config.dtype, [])
        self._stale_version: str | None = _DEFAULT_VERSION  # a version that does not describe the current weights
        if model.load_format in _FILE_FORMATS:
            with suppress(ModelFilesError):
                base, self._stale_version = hash_checkpoint(settings, config.dtype, weight_files(self.model_dir)), None
        scales = hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16] if (path := model.quantization_param_path) else None
        quantization = ", ".join(filter(None, (base.quantization, model.quantization, scales)))
        self.fingerprint = replace(
            base, dtype=f"{base.dtype}, SGLang, KV cache {model.kv_cache_dtype}", quantization=quantization
        )
        self.num_updates = 0
        self._in_session = False
        for name in ("update_weights_from_disk", "update_weights_from_ipc", "begin_weight_update", "end_weight_update"):
            setattr(WeightUpdater, name, self._observe(name, getattr(WeightUpdater, name)))

    @property
    def weight_version(self) -> str | None:
        """The name of the current weights, or None if they are unidentified and their KV must not be shared."""
        version = str(get_serving().weight_version)
        return None if self._in_session or version == self._stale_version else version

    def _observe(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def observed(*args: Any, **kwargs: Any) -> Any:
            self._in_session = name == "begin_weight_update"
            if name != "end_weight_update":
                self._stale_version = str(get_serving().weight_version)
                self.num_updates += 1
            return method(*args, **kwargs)

        return observed


@cache
def get_identity() -> Identity:
    """Return the process's identity. Call it while the server starts, because earlier weight updates go unnoticed."""
    return Identity()
