"""The trainer's checkpoints and handles, and the routers' state directory, all in memory.

A checkpoint's path ends with the name of its weights. Each set of weights has two layers, unless its step is partial.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from kvferry.router.backends.proxy.weights import calls
from kvferry.workers import wanted_weights
from kvferry.workers.client.manifest import Handle
from kvferry.workers.client.outline import TensorType, encode_outline
from kvferry.workers.tensor_fit import ModelTensors, find_misfit

ORIGINAL = "/models/A"
MAX_CALL_SECONDS = 45.0
"""Replaces the routers' half an hour, which would take too long to simulate. It is still their longest timeout."""

_TENSORS = {f"layers.{layer}.weight": TensorType("bfloat16", (4, 4)) for layer in range(2)}
_MODEL = ModelTensors(_TENSORS, num_layers=2)


def describe_source(step):
    """Return the fields of UpdateWeights that say where a step's weights are."""
    if step.source == "checkpoint":
        return {"checkpoint": f"{'/models' if step.is_local else 'hub'}/{step.version}"}
    outline = encode_outline(_list_tensors(is_partial=step.is_partial))
    return {"handle": str(Handle(step.version, "nonce", 0, 1, ("trainer",), outline))}


def read_weights(checkpoint="", handle=""):
    return Handle.parse(handle).version if handle else checkpoint.rpartition("/")[2]


@contextmanager
def serving_files(training):
    """Let the plug-in's checks read these checkpoints."""

    def examine(checkpoint, _model="", **_):
        if not checkpoint.startswith("/"):
            return "", ""
        weights = read_weights(checkpoint)
        misfit = find_misfit(_MODEL, ModelTensors(_list_tensors(is_partial=training.is_partial(weights))))
        return "" if misfit else f"digest of {weights}", misfit

    with (
        mock.patch.multiple(wanted_weights, _examine=examine, find_directory=lambda path, _: path, read_model=lambda _: _MODEL),
        mock.patch.object(calls.await_while_alive, "__defaults__", (MAX_CALL_SECONDS,)),
    ):
        yield


class StateFiles:
    """Stands in for the StateDirectory of all routers."""

    def __init__(self):
        self._files = {}

    def read(self, name):
        return self._files.get(name, "")

    def write(self, name, text):
        self._files[name] = text


def _list_tensors(*, is_partial):
    return {name: each for name, each in _TENSORS.items() if not (is_partial and name.startswith("layers.0."))}
