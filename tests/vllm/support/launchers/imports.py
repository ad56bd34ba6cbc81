"""The imports that the tests' vLLM processes share. See ``tests.support.preloading``."""

import gc
import logging
import os
from contextlib import suppress
from importlib import import_module

# vLLM imports these while it starts. Not every release has all of them.
_LAZY_IMPORTS = (
    "anyio._backends._asyncio",
    "model_hosting_container_standards.sagemaker",
    "transformers.conversion_mapping",
    "transformers.models.llama.modeling_llama",
    "vllm.entrypoints.anthropic.api_router",
    "vllm.entrypoints.generate.generative_scoring.api_router",
    "vllm.entrypoints.generate.structured_decisions.api_router",
    "vllm.entrypoints.launchers.run_batch",
    "vllm.entrypoints.llm",
    "vllm.entrypoints.openai.chat_completion.api_router",
    "vllm.entrypoints.openai.completion.api_router",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.entrypoints.scale_out.render.api_router",
    "vllm.entrypoints.serve.tokenize.api_router",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.model_executor.models.transformers",
    "vllm.v1.engine.async_llm",
    "vllm.v1.worker.gpu.model_states.default",
)
# Most of what the connector imports. None of these touches vLLM.
_CONNECTOR_IMPORTS = ("audit.jobs", "handoff.engine", "resume.middleware", "attachment", "session.managed")
_set_level = logging.Logger.setLevel


def _set_changed_level(logger, level):
    """Each vLLM process resets the level of all its loggers, and each reset would visit every logger."""
    if level != logger.level:
        _set_level(logger, level)


logging.Logger.setLevel = _set_changed_level
os.environ["TORCHDYNAMO_DISABLE"] = "1"  # Even in eager mode, each tensor-parallel rank would run the C++ compiler.
os.environ.update(VLLM_SERVER_DEV_MODE="1", VLLM_ALLOW_RUNTIME_LORA_UPDATING="1")
gc.set_threshold(200_000)
# vLLM collects garbage several times as it starts and stops. Visiting inherited objects would copy all their pages.
os.register_at_fork(after_in_child=gc.freeze)
gc.unfreeze = lambda: None
for name in "entrypoints.cli.serve", "entrypoints.cli.benchmark.main", "v1.worker.cpu_worker", "model_executor.models.llama":
    import_module(f"vllm.{name}")
for name in _LAZY_IMPORTS:
    with suppress(ModuleNotFoundError):
        import_module(name)
for name in _CONNECTOR_IMPORTS:
    import_module(f"kvferry.workers.{name}")
# To keep CUDA uninitialized, vLLM inspects each new architecture in a subprocess, which would repeat all these imports.
import_module("vllm.model_executor.models.registry")._run_in_subprocess = lambda inspect: inspect()
