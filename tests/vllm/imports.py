"""The imports that the tests' vLLM processes share. See ``tests.preloading``."""

import gc
import os
from importlib import import_module

os.environ["TORCHDYNAMO_DISABLE"] = "1"  # Even in eager mode, each tensor-parallel rank would run the C++ compiler.
os.environ.update(VLLM_SERVER_DEV_MODE="1", VLLM_ALLOW_RUNTIME_LORA_UPDATING="1")
gc.set_threshold(200_000)
for name in "entrypoints.cli.serve", "entrypoints.cli.benchmark.main", "v1.worker.cpu_worker", "model_executor.models.llama":
    import_module(f"vllm.{name}")
# To keep CUDA uninitialized, vLLM inspects each new architecture in a subprocess, which would repeat all these imports.
import_module("vllm.model_executor.models.registry")._run_in_subprocess = lambda inspect: inspect()
