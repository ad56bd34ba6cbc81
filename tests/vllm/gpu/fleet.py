"""The models and instances of the GPU suite. A rehearsal on the CPU has fewer and smaller ones."""

import asyncio
import contextlib
from dataclasses import dataclass, field

from tests.fakes.verify import ADMIN_KEY, AUDIT_KEY
from tests.fakes.vllm import free_port
from tests.support.tiny_models import tiny_qwen3
from tests.vllm.gpu.servers import HAS_GPU, launch, launch_router, share_gpu, wait_until_healthy
from tests.vllm.support.models import tiny_moe
from tests.vllm.support.readme import read_handoff_recipe, read_router_flags

BLOCK_TOKENS = 16
NUM_STORED = 16_000 if HAS_GPU else 96
NUM_NEW = 600 if HAS_GPU else 40
NUM_LAYERS = 8 if HAS_GPU else 3
_CONTEXT = 2 * NUM_STORED + BLOCK_TOKENS * 8
_HEAD_DIM = 128 if HAS_GPU else 32
_FP8_CACHE = "--kv-cache-dtype=fp8"
_KEYS = {"KVFERRY_ADMIN_KEY": ADMIN_KEY, "KVFERRY_AUDIT_KEY": AUDIT_KEY}


@dataclass(frozen=True)
class Variant:
    """An instance with a store. ``page_kib`` is the size of one layer's keys and values in a block, on a GPU."""

    num_heads: int
    page_kib: int
    is_block_major: bool = True
    has_experts: bool = False
    flags: tuple[str, ...] = ()
    variables: dict[str, str] = field(default_factory=dict)
    device_path: str = "staged"
    needs_gpu: bool = False


VARIANTS = {
    "block-major": Variant(8, 64, device_path="nixl"),
    "layer-major": Variant(8, 64, is_block_major=False, device_path="nixl"),
    "fp8 in expandable segments": Variant(
        1,
        4,
        is_block_major=False,
        flags=(_FP8_CACHE,),
        variables={"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"},
        needs_gpu=True,
    ),
    "fp8 experts": Variant(2, 8, has_experts=True, flags=(_FP8_CACHE, "--quantization=fp8_per_tensor"), needs_gpu=True),
    "sleepy": Variant(4, 32, flags=("--enable-sleep-mode",) * HAS_GPU),
}


def write_model(folder, num_heads, *, has_experts=False, seed=0):
    """Write a Qwen3 with random weights, whose attention depends on each token's KV."""
    shape = {
        "hidden_size": 4 * _HEAD_DIM,
        "intermediate_size": 4 * _HEAD_DIM,
        "num_hidden_layers": NUM_LAYERS,
        "num_attention_heads": 8,
        "num_key_value_heads": num_heads,
        "head_dim": _HEAD_DIM,
        "max_position_embeddings": _CONTEXT,
        "initializer_range": 0.05,
        "dtype": "bfloat16",
    }
    if has_experts:
        return tiny_moe(folder, **shape, num_experts=8, moe_intermediate_size=2 * _HEAD_DIM)
    return tiny_qwen3(folder, seed, **shape)


class Fleet:
    """Starts all instances at once, except the one that takes the rest of the GPU's memory."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self._directory = f"127.0.0.1:{free_port()}"
        self._instances = {}
        self._router = None

    async def start(self):
        for name, variant in VARIANTS.items():
            if HAS_GPU or not variant.needs_gpu:
                await self._start_variant(name, variant)
        write_model(self.folder / "readme", 2)
        await self._start_readme_instance("peer", *self._limit_cache(2))

    async def get(self, name):
        return await wait_until_healthy(self._instances[name])

    async def get_readme_pool(self):
        """Return the README's router and two of its instances. The first has vLLM's default memory settings."""
        if self._router is None:
            self._router = await launch_router(
                self._stack, self.folder / "router.log", *read_router_flags(self._directory), variables=_KEYS
            )
            await asyncio.gather(*map(self.get, self._instances), return_exceptions=True)
            await self._start_readme_instance("default", *(() if HAS_GPU else self._limit_cache(2)))
        return self._router, await self.get("default"), await self.get("peer")

    async def _start_variant(self, name, variant):
        model = write_model(self.folder / name, variant.num_heads, has_experts=variant.has_experts)
        settings = {"sidecar": {"store_bytes": "4GiB" if HAS_GPU else "64MiB"}, "device_path": variant.device_path}
        transfer = {"kv_connector": "KvferryConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}
        extension = "--worker-extension-cls=tests.vllm.gpu.extension.CacheExtension"
        flags = (*self._limit_cache(variant.num_heads), extension, "--max-num-seqs=16", *variant.flags)
        variables = variant.variables | ({} if variant.is_block_major else {"VLLM_KV_CACHE_LAYOUT": "HND"})
        await self._launch(name, model, transfer, flags, variables)

    async def _start_readme_instance(self, name, *flags):
        transfer = read_handoff_recipe(self._directory, "kv_both", has_store=True)
        if not HAS_GPU:  # Other suites run on the same host.
            transfer["kv_connector_extra_config"]["sidecar"]["store_bytes"] = "64MiB"
        await self._launch(name, self.folder / "readme", transfer, flags, _KEYS)

    async def _launch(self, name, model, transfer, flags, variables):
        log = self.folder / f"{name}.log"
        flags = (*flags, "--enable-prompt-tokens-details")
        self._instances[name] = await launch(self._stack, log, model, transfer, *flags, variables=variables)

    @staticmethod
    def _limit_cache(num_heads):
        """Return the flags for a cache that holds little more than one context."""
        num_blocks = _CONTEXT // BLOCK_TOKENS + 8
        if not HAS_GPU:
            return f"--num-gpu-blocks-override={2 * num_blocks}", f"--block-size={BLOCK_TOKENS}", "--max-num-seqs=8"
        return share_gpu(num_blocks * NUM_LAYERS * num_heads * BLOCK_TOKENS * 2 * _HEAD_DIM * 2)


@contextlib.asynccontextmanager
async def start_fleet(folder):
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(folder, stack)
        await fleet.start()
        yield fleet
