"""Connects :mod:`kvferry.workers.sglang.seeds` to a scheduler, which can be a seed, a copy, or both."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch
from sglang.srt.constants import GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.distributed.communication_op import control_request_all_gather_object
from sglang.srt.eplb.expert_location import get_global_expert_location_metadata
from sglang.srt.layers.radix_attention import RadixAttention
from sglang.srt.managers.io_struct import CheckWeightsReqOutput
from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager
from sglang.srt.model_executor.weight_checker import _is_skip_weight_check

from kvferry.common.protocol.digest import hash_values
from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.runtime import gather_stages, get_model, get_parallel, get_serving
from kvferry.workers.sglang.seeds import LABEL_ACTION, Label, Origin, Seed, encode_labels, find_origin
from kvferry.workers.tensor_checksums import is_readable, tensor_checksum

log = logging.getLogger(__name__)


def serve_labels(get_origin: Callable[[], Origin | None]) -> None:
    """Label this server's weights with ``get_origin()`` on request. Call this while the scheduler starts."""

    def check(original: Callable[[Any, Any], Any], manager: Any, /, recv_req: Any) -> Any:
        if recv_req.action != LABEL_ACTION:
            return original(manager, recv_req)
        return _label_weights(manager, get_origin())

    intercept(SchedulerWeightUpdaterManager, "check_weights", check)


def identify_copy(runner: Any) -> Origin | None:
    """Return the seed's identity if SGLang has copied the weights from one, and they equal those that it has now.

    All ranks must call this together. They get the same result, because other weights on one rank would change the KV of all.
    """
    model = get_model()
    host = model.remote_instance_weight_loader_seed_instance_ip
    port = model.remote_instance_weight_loader_seed_instance_service_port
    if model.load_format != "remote_instance" or not host or not port:
        return None
    checksums = _gather_ranks(_checksum_weights(runner))
    parallel = get_parallel()
    origin = None
    if parallel.tp_rank == parallel.pp_rank == 0:  # Each request makes the seed read all of its weights.
        labels = Seed(host, port, get_serving().admin_api_key).fetch_labels()
        origin = find_origin(labels, checksums)
        if labels and origin is None:
            log.warning("The copied weights differ from those that the seed instance has now, or they cannot be read.")
    origins: list[Origin | None] = _gather_ranks(origin)
    return origins[0]


def _label_weights(manager: Any, origin: Origin | None) -> Any:
    if origin is None:
        return CheckWeightsReqOutput(success=False, message="kvferry does not follow this server's weights")
    is_released = GPU_MEMORY_TYPE_WEIGHTS in manager.offload_tags
    checksum = None if is_released else _checksum_weights(manager.tp_worker.model_runner)
    labels = control_request_all_gather_object(Label(origin, checksum))
    return CheckWeightsReqOutput(success=True, message=encode_labels(labels))


def _gather_ranks(value: Any) -> list[Any]:
    values = []
    for stage in gather_stages(get_parallel().tp_group.all_gather_object(value)):
        values += stage
    return values


def _checksum_weights(runner: Any) -> str | None:
    """Return a checksum of every byte of this rank's weights, and of its place. Return None if any cannot be read."""
    tensors = _list_tensors(runner)
    if not all(is_readable(tensor) for tensor in tensors.values()):
        return None
    try:
        checksums = sorted((name, tensor_checksum(tensor)) for name, tensor in tensors.items())
    except RuntimeError:  # The device may lack the temporary memory.
        log.exception("cannot checksum the weights")
        return None
    parallel = get_parallel()
    place = parallel.tp_rank, parallel.tp_size, parallel.pp_rank, parallel.pp_size
    return hash_values(place, checksums, _list_kv_scales(runner))


def _list_tensors(runner: Any) -> dict[str, torch.Tensor]:
    """Return all parameters, the buffers that SGLang itself counts as weights, and the placement of the experts."""
    tensors = {}
    for name, tensor in runner._weight_checker._model_state():
        if isinstance(tensor, torch.nn.Parameter) or not _is_skip_weight_check(name, tensor):
            tensors[name.replace(".base_layer.", ".")] = tensor.data  # --enable-lora wraps the layers.
    if experts := get_global_expert_location_metadata():
        tensors["expert locations"] = experts.physical_to_logical_map_cpu
    return tensors


def _list_kv_scales(runner: Any) -> list[tuple[float, float]]:
    """Return the scales that attention layers keep outside their parameters."""
    layers = [each for each in runner.model.modules() if isinstance(each, RadixAttention)]
    return [(float(layer.k_scale_float or 1), float(layer.v_scale_float or 1)) for layer in layers]
