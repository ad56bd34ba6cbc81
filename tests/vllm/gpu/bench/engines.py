"""Starts the GPU benchmark's instances. They all have the same flags, apart from their connectors."""

from tests.vllm.gpu.servers import HAS_GPU, launch, share_gpu


def configure(connector, **settings):
    if connector == "KvferryConnector":  # It cannot identify random weights.
        settings["weight_version"] = "benchmark"
    on_cpu = {"kv_buffer_device": "cpu"} if connector == "NixlConnector" and not HAS_GPU else {}
    return {"kv_connector": connector, "kv_role": "kv_both", "kv_connector_extra_config": settings, **on_cpu}


async def launch_engine(stack, folder, name, shape, transfer, cache_tokens):
    """Start an instance of the model in ``folder``, whose cache holds ``cache_tokens`` tokens."""
    memory = share_gpu(cache_tokens * shape.token_bytes) if HAS_GPU else ("--num-gpu-blocks-override=512", "--block-size=16")
    flags = "--load-format=dummy", "--max-num-seqs=32", "--max-model-len=auto", "--enable-prompt-tokens-details", *memory
    return await launch(stack, folder / f"{name}.log", folder, transfer, *flags)
