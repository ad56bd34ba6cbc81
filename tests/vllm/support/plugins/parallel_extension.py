"""Fills gaps in vLLM's CPU backend, none of which involves the connector.

It lacks the collectives and the expert mapping for expert parallelism, and in eager mode it skips the warm-up that allocates
the buffers between pipeline stages.
"""

import zlib
from contextlib import suppress

import torch
import torch.distributed as dist
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts
from vllm.v1.worker.cpu_worker import CPUWorker


class Extension:
    """Name this class in ``--worker-extension-cls`` to make the workers import the module."""

    def hash_blocks(self):
        blocks = torch.cat([cache.flatten(1) for cache in self.model_runner.kv_caches], dim=1)
        return [zlib.crc32(block.numpy()) for block in blocks]


def _all_gatherv(self, tensors, dim=0, sizes=None):
    gathered = [None] * self.world_size
    dist.all_gather_object(gathered, tensors, group=self.cpu_group)
    return [torch.cat(parts, dim) for parts in zip(*gathered, strict=True)]


def _reduce_scatterv(self, tensor, dim, sizes):
    total = tensor.clone()
    dist.all_reduce(total, group=self.cpu_group)
    return total.split(sizes, dim)[self.rank_in_group]


def _apply_local_experts(self, *, topk_ids, topk_weights, expert_map, **others):
    local_ids = expert_map[topk_ids].to(topk_ids.dtype)
    _apply(self, topk_ids=local_ids.clamp(min=0), topk_weights=topk_weights * (local_ids >= 0), expert_map=None, **others)


_apply = CPUUnquantizedExperts.apply
CPUUnquantizedExperts.apply = _apply_local_experts
CpuCommunicator.all_gatherv = _all_gatherv
CpuCommunicator.reduce_scatterv = _reduce_scatterv
with suppress(ImportError):  # The GPU model runner, which later releases use on CPUs too, needs no help.
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner

    CPUWorker._should_warm_up_model = lambda self: self.parallel_config.pipeline_parallel_size > 1
    CPUModelRunner.warming_up_model = CPUModelRunner.profile_run
