"""An SGLang plugin that replaces the CUDA calls which SGLang makes even with ``--device cpu``."""

import ctypes
import multiprocessing
import os
import sys
import time
import zlib
from functools import partial, partialmethod, wraps
from importlib import import_module
from pathlib import Path

import numpy as np


def apply():
    skip_unused_models()
    import_module("cpu_kernels").install()
    patch_hicache()
    patch_lora()
    patch_routed_experts()
    patch_nixl()
    if os.environ.get("OMP_NUM_THREADS") == "1":  # Forking is safe then, and saves importing SGLang in each process.
        multiprocessing.set_start_method("fork", force=True)
        multiprocessing.set_start_method = lambda *_, **__: None
    patch_mla()
    shorten_attention()
    pace_steps()
    patch_windows()
    patch_checksums()
    patch_weight_copies()
    patch_dp_attention()
    shorten_idle_sleep()


def skip_unused_models():
    """Importing all of SGLang's models takes a quarter of its start-up time."""
    import sglang

    models = {path.stem for path in Path(sglang.__file__).parent.glob("srt/models/*.py")}
    used = {
        "llama",
        "llama_eagle",
        "llama_eagle3",
        "qwen3",
        "qwen3_moe",
        "deepseek_v2",
        "gemma3_causal",
        "qwen3_5_text",
        "gpt_oss",
    }
    os.environ.setdefault("SGLANG_DISABLED_MODEL_ARCHS", ",".join(models - used))


def patch_lora():
    """The layers and the torch_native backend keep their indices in pinned memory."""
    import torch
    from sglang.srt.lora import layers
    from sglang.srt.lora.backend import torch_backend

    def create_unpinned(create, *arguments, pin_memory=False, **options):
        return create(*arguments, **options)

    class UnpinnedTorch:
        def __getattr__(self, name):
            return partial(create_unpinned, getattr(torch, name)) if name in ("tensor", "zeros") else getattr(torch, name)

    layers.torch = torch_backend.torch = UnpinnedTorch()
    torch.Tensor.pin_memory = lambda tensor: tensor


def patch_nixl():
    """Only NIXL's build for CUDA 12 is installed, without the package that selects a build. SGLang takes the cache for VRAM."""
    if "--disaggregation-transfer-backend=nixl" not in sys.argv:
        return
    for name in ("", "._api", "._bindings"):
        sys.modules[f"nixl{name}"] = import_module(f"nixl_cu12{name}")
    from sglang.srt.disaggregation.nixl import transport

    transport._mem_kind = lambda _: "DRAM"


def patch_routed_experts():
    """The captured experts are kept in pinned memory."""
    import torch
    from sglang.srt.state_capturer import base

    base.ALLOC_MEMORY_FUNCS = {"cpu": lambda shape, dtype, **_: torch.empty(shape, dtype=dtype)}


def patch_mla():
    """The torch_native backend reads K and V only from the cache, so prefill must attend to the latent as decode does."""
    from sglang.srt.models.deepseek_common.attention_backend_handler import AttentionBackendRegistry, AttnForwardMethod

    AttentionBackendRegistry.register("torch_native", lambda *_: AttnForwardMethod.MLA)


def shorten_attention():
    """With ``KVFERRY_TEST_SHORT_ATTENTION``, a token attends to three tokens, so that a benchmark measures the host's work.

    The torch_native backend computes the attention of the whole prompt in every step of a prefill, also of its cached tokens.
    KV is still computed, cached and transferred in full, and the output depends on both old and recent pages.
    """
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    def attend(self, original, query, output, keys, values, slots, rows, lengths, *arguments, **options):
        if "KVFERRY_TEST_SHORT_ATTENTION" not in os.environ:
            return original(self, query, output, keys, values, slots, rows, lengths, *arguments, **options)
        starts = arguments[0] if original.__name__.endswith("extend") else lengths - 1
        attended = []
        for row, start, end in zip(rows, starts, lengths, strict=True):
            positions = np.arange(int(start), int(end))
            attended.append(slots[row].numpy()[np.stack([positions, np.maximum(positions - 100, 0), positions // 2])])
        mixed = values[np.concatenate(attended, axis=1)].mean(0)
        return output.copy_(mixed.repeat_interleave(query.shape[1] // values.shape[1], 1))

    for name in ("_run_sdpa_forward_extend", "_run_sdpa_forward_decode"):
        setattr(TorchNativeAttnBackend, name, partialmethod(attend, getattr(TorchNativeAttnBackend, name)))


def pace_steps():
    """With ``KVFERRY_TEST_PACE="A B"``, a forward pass takes A seconds plus B per token.

    The CPU's own work is part of that time, as it is beside a GPU. So the pace holds on a busy machine.
    """
    from sglang.srt.managers.scheduler import Scheduler

    run_batch = Scheduler.run_batch

    @wraps(run_batch)
    def run_paced(scheduler, batch, *arguments, **options):
        if not (pace := os.environ.get("KVFERRY_TEST_PACE")):
            return run_batch(scheduler, batch, *arguments, **options)
        step_seconds, token_seconds = map(float, pace.split())
        num_tokens = batch.extend_num_tokens if batch.forward_mode.is_extend() else len(batch.reqs)
        end = time.monotonic() + step_seconds + token_seconds * num_tokens
        result = run_batch(scheduler, batch, *arguments, **options)
        time.sleep(max(0, end - time.monotonic()))
        return result

    Scheduler.run_batch = run_paced


def patch_windows():
    """The torch_native backend writes a window's KV at the slots of the window pool, but reads it at those of the full pool."""
    from sglang.srt.layers.attention.torch_native_backend import IdSpaceKind, TorchNativeAttnBackend

    def attend(self, original, query, output, keys, values, slots, *arguments, sliding_window_size, **options):
        if sliding_window_size is not None and self.use_sliding_window_kv_pool:
            slots = self.runner_ids.ids_in(IdSpaceKind.SLIDING_WINDOW, slots.flatten().long()).view(slots.shape)
        return original(self, query, output, keys, values, slots, *arguments, sliding_window_size=sliding_window_size, **options)

    for name in ("_run_sdpa_forward_extend", "_run_sdpa_forward_decode"):
        setattr(TorchNativeAttnBackend, name, partialmethod(attend, getattr(TorchNativeAttnBackend, name)))


def patch_dp_attention():
    """The torch_native backend does not say how to pad a batch to the size of the other ranks'. Logits take a GPU operator."""
    from sglang.srt.distributed.parallel_state import GroupCoordinator
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
    from torch.distributed import all_to_all_single

    GroupCoordinator.all_to_all_single = lambda group, output, data: all_to_all_single(output, data, group=group.device_group)
    TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda _: 1


def shorten_idle_sleep():
    """With DP attention and ``--sleep-on-idle``, a request would wait twice for an idle rank's sleep of a second."""
    from sglang.srt.managers.scheduler_components.idle_sleeper import IdleSleeper
    from sglang.srt.runtime_context import get_parallel

    sleep = IdleSleeper.maybe_sleep

    def sleep_briefly(sleeper):
        if get_parallel().attn_dp_size > 1:
            sleeper.poller.poll(200)
        else:
            sleep(sleeper)

    IdleSleeper.maybe_sleep = sleep_briefly


def patch_checksums():
    """SGLang computes its KV checksums with a GPU kernel. This version also logs them."""
    from sglang.srt.disaggregation.checksum import KvChecksumComputer

    def compute(self, pages, payloads=()):
        digest = 1
        for entry, rows in enumerate([pages, *payloads], -1):
            for address, size in zip(*self._buffers(entry, 1), strict=True):
                for row in np.ravel(rows).tolist():
                    digest = zlib.adler32(ctypes.string_at(address + row * size, size), digest)
        os.write(1, f"KV checksum {digest}\n".encode())
        return digest

    KvChecksumComputer.compute = compute


def patch_weight_copies():
    """``--load-format remote_instance`` copies with NCCL, which Gloo replaces.

    With ``KVFERRY_TEST_BAD_COPY``, one value differs on the last rank, as if the seed had been updated meanwhile.
    """
    import torch
    from sglang.srt.connector import remote_instance
    from sglang.srt.model_executor.model_runner_components import weight_exporter
    from sglang.srt.model_loader.loader import RemoteInstanceModelLoader
    from sglang.srt.runtime_context import get_parallel

    create_group = remote_instance.init_custom_process_group
    connect = remote_instance.RemoteInstanceConnector.__init__
    load = RemoteInstanceModelLoader.load_model_from_remote_instance_by_nccl

    def create_gloo_group(*, backend, device_id, **options):
        return create_group(backend="gloo", **options)

    def load_and_change(loader, model, *arguments):
        load(loader, model, *arguments)
        if "KVFERRY_TEST_BAD_COPY" in os.environ and get_parallel().tp_rank == get_parallel().tp_size - 1:
            model.model.layers[1].mlp.down_proj.weight.data[5, 7] += 0.001

    remote_instance.init_custom_process_group = create_gloo_group
    weight_exporter.init_custom_process_group = create_gloo_group
    remote_instance.RemoteInstanceConnector.__init__ = lambda self, url, _: connect(self, url, torch.device("cuda"))
    RemoteInstanceModelLoader.load_model_from_remote_instance_by_nccl = load_and_change


def patch_hicache():
    """Support a small, unpinned host pool in the layout page_first_direct: [page, layer, token, head, dim]."""
    from sglang.srt.mem_cache.pool_host import base, mamba, mha, mla

    def back_up(src_ptrs, dst_ptrs, src_indices, dst_indices, page_size):
        pages = dst_indices[::page_size] // page_size
        device_layers = iter(src_ptrs)
        for host in dst_ptrs:
            for host_layer in host.unbind(1):
                host_layer[pages] = next(device_layers)[src_indices].unflatten(0, (-1, page_size))

    def load(src_ptrs, dst_ptrs, src_indices, dst_indices, layer_id, page_size):
        pages = src_indices[::page_size] // page_size
        for index, host in enumerate(src_ptrs):
            dst_ptrs[index][dst_indices] = host[pages, layer_id].flatten(0, 1)

    for pool in (mamba, mha, mla):
        pool.transfer_kv_all_layer_direct_lf_pf = back_up
        pool.transfer_kv_per_layer_direct_pf_lf = load
    base.HostKVCache.pin_memory = property(fget=lambda _: False, fset=lambda *_: None)
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
