"""Remembers the tensors of the checkpoint from which a scheduler has started."""

from __future__ import annotations

from functools import cache

from kvferry.workers.loaded_files import find_directory
from kvferry.workers.sglang.compat.runtime import get_model
from kvferry.workers.tensor_fit import ModelTensors, read_model


@cache
def read_first_checkpoint() -> ModelTensors:
    """Call this while the scheduler starts. An update later changes the model's path, and its files may be removed."""
    return read_model(find_directory(get_model().model_path, get_model().revision))
