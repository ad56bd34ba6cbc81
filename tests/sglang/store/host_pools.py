"""Builds HiCache's host pools for one rank with SGLang's own code, and fills their pages. Runs in SGLang's environment.

It does not import kvferry, so that any release can store these pages.
"""

import ctypes
import zlib
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.hybrid_cache import hybrid_pool_assembler as assembler
from sglang.srt.mem_cache.pool_host import mha, mha_mxfp8
from sglang.srt.runtime_context import get_context

from tests.sglang.cache import state_pools
from tests.sglang.cache.state_pools import NUM_HEADS, NUM_WINDOW_HEADS

NUM_DRAFT_HEADS = 8
HEADS = {"kv": NUM_HEADS, "swa": NUM_WINDOW_HEADS, "draft": NUM_DRAFT_HEADS}


def assemble(strategy, pool):
    """Return the host pools by name that one of SGLang's strategies builds for a device pool."""
    params = mock.MagicMock(page_size=pool.page_size, pp_size=1)
    params.mtp_draft_device_pools = params.mtp_draft_mamba_pools = params.sidecar_draft_device_pools = ()
    params.token_to_kv_pool_allocator.size_full = 8 * pool.page_size
    params.token_to_kv_pool_allocator.state.pool = getattr(pool, "mamba_pool", None)
    with mock.patch.object(assembler, "_build_cache_controller"):
        built = getattr(assembler, f"_{strategy}Strategy")().build(
            cache=mock.MagicMock(components={}), kvcache=pool, params=params, server_args=None, load_cache_event=None
        )
    pools = {str(entry.name): entry.host_pool for entry in built.host_pool_group.entries}
    if "mamba" in pools:  # A server reads this from the model's configuration.
        pools["mamba"].sections = pool.mamba_pool.conv_shard_groups or [], pool.mamba_pool.conv_slice_axis
    return pools


def assemble_scaled(tp_size):
    """SGLang requires a CUDA kernel for copies from the device, which these tests do not make."""
    is_available = property(lambda _: True, lambda *_: None)
    with (
        mock.patch.object(mha_mxfp8, "can_use_write_back_jit_kernel"),
        mock.patch.object(mha_mxfp8.MHATokenToKVPoolMXFP8Host, "can_use_write_back_jit", is_available, create=True),
    ):
        return assemble("Kv", state_pools.make_scaled(tp_size, head_dim=128, page_size=128, size=1024))


def add_draft(pools, tp_size):
    return pools | {"draft": assemble("Kv", state_pools.make_mha(tp_size, NUM_DRAFT_HEADS, 16))["kv"]}


def make_latent():
    sizes = {"size": 256, "page_size": 16, "kv_lora_rank": 32, "qk_rope_head_dim": 8, "layer_num": 2}
    return memory_pool.MLATokenToKVPool(device="cpu", dtype=torch.bfloat16, enable_memory_saver=False, **sizes)


def make_gdn(tp_size, **options):
    return state_pools.make_linear(tp_size, state_pools.make_gdn_shape(tp_size, **options))


# By name: whether its KV is a latent, whether it hits at other tensor-parallel sizes, and the function that builds its pools.
MODELS = {
    "heads": (False, True, lambda tp: assemble("Kv", state_pools.make_mha(tp))),
    "latent": (True, True, lambda _: assemble("Kv", make_latent())),
    "sliding windows": (False, True, lambda tp: assemble("Swa", state_pools.make_window(tp, swa_v_head_dim=64))),
    "unequal K and V": (False, True, lambda tp: assemble("Swa", state_pools.make_window(tp, v_head_dim=16, swa_v_head_dim=48))),
    "latent with a draft": (True, True, lambda tp: add_draft(assemble("Kv", make_latent()), tp)),
    "DSA": (True, True, lambda _: assemble("Kv", state_pools.make_dsa())),
    "MiniMax": (False, True, lambda tp: assemble("MiniMaxSparse", state_pools.make_minimax(tp))),
    "DeepSeek V4": (True, True, lambda _: assemble("DeepSeekV4", state_pools.make_deepseek_v4())),
    "Mamba-2": (False, False, lambda tp: assemble("Mamba", make_gdn(tp, sections=None))),
    "gated delta net": (False, True, lambda tp: assemble("Mamba", make_gdn(tp))),
    "Kimi delta attention": (True, True, lambda tp: assemble("Mamba", state_pools.make_kimi(tp))),
    "QSA": (False, True, lambda tp: assemble("Mamba", state_pools.make_qsa(tp))),
    "MXFP8": (False, False, assemble_scaled),
}


class Rank:
    """The zeroed host ``pools`` of a rank, and the settings with which SGLang would create its backend."""

    def __init__(self, model, layout, tp_rank, tp_size, socket_dir, num_hosts=1):
        is_latent, _, build = MODELS[model]
        with get_context().override_server_args(device="cpu", hicache_mem_layout=layout, hicache_ratio=1.0):
            self.pools = build(tp_size)
        self.config = HiCacheStorageConfig(
            *(tp_rank, tp_size, 0, 1, 0, 1, is_latent, False, False, model),
            extra_config={"interface_v1": 1, "socket_dir": str(socket_dir)},
            rank_replicated=is_latent,
        )
        self.parallel = SimpleNamespace(
            tp_rank=tp_rank, tp_size=tp_size, pp_rank=0, pp_size=1, dp_rank=0, nnodes=num_hosts, enable_kv_cache_sharding=False
        )
        self.clear()

    def clear(self):
        for name in self.pools:
            for page in self.list_pages(name):
                for _, memory in self._view(name, page):
                    memory[:] = 0

    def list_pages(self, name):
        return range(self.pools[name].size // self.pools[name].page_size)

    def list_slots(self, name, pages):
        size = self.pools[name].page_size
        return torch.cat([page * size + torch.arange(size) for page in pages])

    def fill(self, name, pages, keys):
        for page, key in zip(pages, keys, strict=True):
            for owner, memory in self._view(name, page):
                memory[:] = _draw(name, key, owner, memory.shape)

    def spoil(self, name, page):
        """Make the last value of a page NaN."""
        _, memory = self._view(name, page)[-1]
        memory[(-1,) * (memory.ndim - 1)][-4:] = 0xFF

    def check(self, name, pages, keys):
        """Require the content of ``keys`` in ``pages``, and zeros in all others."""
        expected = dict(zip(pages, keys, strict=True))
        for page in self.list_pages(name):
            for owner, memory in self._view(name, page):
                wanted = _draw(name, expected[page], owner, memory.shape) if page in expected else 0
                assert (memory == wanted).all(), f"page {page} of {name}, {owner}, on rank {self.config.tp_rank}"

    def _view(self, name, page):
        """Return the memory of a page in pieces, each with a name that is equal wherever a model has the same bytes."""
        pool = self.pools[name]
        rank = self.config.tp_rank
        size = self.config.tp_size
        if type(pool) in (mha.MHATokenToKVPoolHost, mha.AsymmetricMHATokenToKVPoolHost):
            tokens = slice(page * pool.page_size, (page + 1) * pool.page_size)
            first = rank * HEADS[name] // size
            index = {"layer_first": (slice(None), tokens), "page_first": tokens}.get(pool.layout, page)
            arrays = [each.view(torch.uint8).numpy()[index] for each in (pool.k_buffer, pool.v_buffer)]
            arrays = [each if pool.layout == "page_head" else np.moveaxis(each, 2, 0) for each in arrays]
            return [(f"{side} head {head}", memory) for side in (0, 1) for head, memory in enumerate(arrays[side], first)]
        if name == "mamba" and pool.sections[0]:
            return self._view_states(pool, page)
        addresses, sizes = map(np.ravel, pool.get_page_buffer_meta(self.list_slots(name, [page])) or ((), ()))
        owner = f"rank {rank} of {size}" if name == "mamba" or isinstance(pool, mha.MHATokenToKVPoolHost) else "all"
        return [
            (f"span {span} of {owner}", np.ctypeslib.as_array((ctypes.c_ubyte * nbytes).from_address(address)))
            for span, (address, nbytes) in enumerate(zip(addresses.tolist(), sizes.tolist(), strict=True))
        ]

    def _view_states(self, pool, slot):
        """Name each quarter of a state's heads, and of each section of its channels."""
        (sections, axis) = pool.sections
        rank = self.config.tp_rank
        size = self.config.tp_size
        conv = pool.conv_buffer[0][slot, :, 0].split([each // size for each in sections], 1 + axis)
        states = [*((each, 1 + axis) for each in conv), (pool.temporal_buffer[slot, :, 0], 1)]
        return [
            (f"state {number} quarter {quarter}", memory.view(torch.uint8).numpy())
            for number, (state, dim) in enumerate(states)
            for quarter, memory in enumerate(state.chunk(4 // size, dim), rank * 4 // size)
        ]


def _draw(name, key, owner, shape):
    """Return bytes that are finite in every floating-point format."""
    return np.random.default_rng(zlib.crc32(f"{name} {key} {owner}".encode())).integers(1, 0x7C, shape, np.uint8)
