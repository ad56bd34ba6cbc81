"""Identifies how a vLLM process turns media into the model's input."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvferry.errors import ModelFilesError
from kvferry.workers.media_processor import hash_processor
from kvferry.workers.vllm.compat.media import load_processor
from kvferry.workers.vllm.identity.checkpoints import model_directory

log = logging.getLogger(__name__)

_FILES = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json", "audio_tokenizer_config.json")


class ProcessorIdentity:
    """The media processor of the model with the ``ModelConfig`` ``model``. Create it while vLLM starts.

    Attributes:
        digest: Covers the loaded processor, its files, and the settings for media that ``MediaHasher`` does not hash itself.
    """

    def __init__(self, model: Any) -> None:
        processor = load_processor(model)
        self._files: dict[Path, bytes] = {}
        self._has_changed = False
        with suppress(ModelFilesError):
            directory = model_directory(model.model, model.revision)
            self._files = {directory / name: _read(directory / name) for name in _FILES}
        config = model.multimodal_config
        scales = getattr(config, "mm_encoder_fp8_scale_path", None)
        self.digest = hash_processor(
            processor,
            list(self._files.values()),
            _read(Path(scales)) if scales else b"",
            bool(getattr(config, "mm_device_do_normalize", False)),
            os.environ.get("VLLM_VIDEO_LOADER_BACKEND", "opencv"),
        )

    def is_certain(self) -> bool:
        """Return whether :attr:`digest` still describes how every request is processed.

        That ends once a file has changed, because vLLM loads the files again for a request with new ``mm_processor_kwargs``.
        """
        if not self._has_changed and (changed := self._find_changed()):
            self._has_changed = True
            log.warning("%s has changed, so prompts with media bypass the KV store until this instance restarts", changed)
        return not self._has_changed

    def _find_changed(self) -> Path | None:
        # A file that has been deleted cannot be loaded again.
        return next((path for path, loaded in self._files.items() if _read(path) not in (loaded, b"")), None)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
