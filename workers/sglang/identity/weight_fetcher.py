"""The handler ``kvferry`` of SGLang's ``/plugin_weight_update``, which receives weights that the Python client has published."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch

from kvferry.errors import LayoutMismatchError, PeerUnavailableError
from kvferry.workers.client import Client, Weights
from kvferry.workers.sglang.compat.first_checkpoint import read_first_checkpoint
from kvferry.workers.sglang.compat.runtime import get_local_rank, get_parallel
from kvferry.workers.sglang.constants import BACKEND
from kvferry.workers.sglang.sidecar.managed import ensure_sidecar
from kvferry.workers.tensor_fit import copy_parts, plan_load
from kvferry.workers.tensor_names import Part

_DEFAULT_SECONDS = 600.0


class _NamedTensors:
    """Presents fetched weights to SGLang's weight loader as a sized iterable of (name, tensor) pairs.

    It copies one tensor at a time, whereas a list would hold a second copy of the whole checkpoint. With ``is_whole_target``,
    they replace the target model's weights, and a separate drafter must not load them.
    """

    def __init__(self, weights: Weights, parts: Mapping[str, list[Part]], *, is_whole_target: bool) -> None:
        self.is_whole_target = is_whole_target
        self._weights = weights
        self._parts = parts

    def __len__(self) -> int:
        return sum(map(len, self._parts.values()))

    def __iter__(self) -> Iterator[tuple[str, torch.Tensor]]:
        return copy_parts(self._weights, self._parts)


def fetch_weights(context: Any, payload: Mapping[str, Any]) -> _NamedTensors:
    """Fetch the weights that a trainer has published as ``payload["handle"]``, and return their tensors for SGLang to load.

    If any tensor-parallel rank fails, all of them raise.
    """
    share_failure = get_parallel().tp_group.all_gather_object
    try:
        tensors = _open(context, payload)
    except Exception as error:
        share_failure(str(error) or repr(error))
        raise
    if cause := next(filter(None, share_failure("")), None):
        raise PeerUnavailableError("no rank has loaded the weights", why=cause)
    return tensors


def _open(context: Any, payload: Mapping[str, Any]) -> _NamedTensors:
    """Fetch the weights that a trainer has published as ``payload["handle"]``, and return their tensors.

    The weights stay available until the returned object is garbage-collected or the next weight update starts.
    """
    state = context.state
    # Reuse the kvferry client across weight updates, because mapping the sidecar's shared memory is slow.
    if BACKEND not in state:
        state[BACKEND] = Client(address=ensure_sidecar(), local_rank=get_local_rank(), timeout=_DEFAULT_SECONDS), ExitStack()
    client, previous = state[BACKEND]
    previous.close()
    state[BACKEND] = client, (stack := ExitStack())
    weights = stack.enter_context(client.open_weights(payload.get("handle"), timeout=payload.get("timeout")))
    must_be_whole = bool(payload.get("must_be_whole"))
    try:
        parts = plan_load(read_first_checkpoint(), weights, must_be_whole=must_be_whole)
    except LayoutMismatchError:
        stack.close()
        raise
    tensors = _NamedTensors(weights, parts, is_whole_target=must_be_whole)
    weakref.finalize(tensors, stack.close)
    for role, runner in context.runners:
        # Refuse weights with a separate lm_head if the model ties lm_head to its input embeddings. A draft model needs no such
        # check, because it uses the target model's lm_head.
        if role == "target":
            weights.check_tying(runner.model)
    return tensors
