"""Runs vLLM's own worker for ``enable_kv_checksum`` on the simulated device, with its kernel in NumPy."""

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
from vllm.distributed.kv_transfer.kv_checksum import worker

from tests.vllm.cache.gpu_configs import TOTAL_HEADS


def create_worker(engine, topology, cache_config, tensors):
    config = engine.spec.config
    dcp_rank = (topology.tp_rank * config.pcp + topology.pcp_rank) % config.dcp
    with patch.object(worker._FusedLayers, "warm_up", lambda *_: None):
        created = worker.KVChecksumWorker(
            cache_config,
            tensors,
            topology.tp_rank,
            config.tp,
            topology.pp_rank,
            TOTAL_HEADS,
            pcp_rank=topology.pcp_rank,
            pcp_size=config.pcp,
            dcp=worker.DCPLayout(dcp_rank, config.dcp, config.interleave or config.block),
        )
    for plan in created._send_plans.values():
        for layers in plan.launches:
            layers.accumulate = partial(engine.device.launch, 0, _accumulate, layers)
    for plan in created._recv_plans.values():  # A load must be complete when the connector reports it.
        for layers in plan.launches:
            layers.accumulate = partial(_accumulate, layers)
    return created


def copy_to_host(pending, *_):
    """Replace ``KVChecksumCopy``. The record shares its memory with the kernels, which end before the step's output is sent."""
    with ExitStack() as stack:
        stack.enter_context(patch.object(torch.accelerator, "current_stream", lambda: None))
        stack.enter_context(patch.object(torch.Tensor, "record_stream", lambda *_: None))
        return SimpleNamespace(record=pending.enqueue_async_cpu_copy(), copy_event=SimpleNamespace(synchronize=lambda: None))


def _accumulate(layers, block_ids, first_tokens, valid_tokens, out):
    """Weigh only the first word of each row, because the model leaves most of the others undefined."""
    dcp = layers.dcp
    for view, column in zip(layers.views, layers.layers[:, 2].tolist(), strict=True):
        words = view.pieces.numpy()[block_ids.numpy(), ..., 0].astype(np.int64) & 0xFFFFFFFF
        num_rows, _, num_heads, _ = words.shape
        words = words.transpose(0, 2, 1, 3).reshape(num_rows, num_heads, -1)
        runs, offsets = np.divmod(np.arange(words.shape[-1]), dcp.interleave)
        tokens = (runs * dcp.size + dcp.rank) * dcp.interleave + offsets
        token_weights = (2 * (first_tokens.numpy()[:, None] + tokens) + 1) * (tokens < valid_tokens.numpy()[:, None])
        head_weights = 2 * (view.first_slice + np.arange(num_heads)) + 1
        out.numpy()[:, column] += np.einsum("rht,rt,h->r", words, token_weights, head_weights)
