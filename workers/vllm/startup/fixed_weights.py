"""Refuses a configuration in which weights can change, if kvferry does not follow their updates.

The engine would otherwise store and hand off the KV of new weights under the identity of the old ones.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from kvferry.errors import ConfigError
from kvferry.workers.vllm.compat.server import has_development_routes, is_run_by_server, names_kvferry

if TYPE_CHECKING:
    from kvferry.workers.vllm.hooks.contexts import SchedulerContext, WorkerContext


def guard_launcher(_: None, reason: str) -> None:
    """Check the API server's host, whose environment a headless engine cannot see."""
    if has_development_routes() and names_kvferry(sys.argv):
        raise _refuse(["VLLM_SERVER_DEV_MODE"], reason)


def guard_engine(context: SchedulerContext | WorkerContext, reason: str) -> None:
    engine = context.setup.vllm_config
    is_copied = engine.load_config.load_format == "model_share"
    ways = {
        "VLLM_SERVER_DEV_MODE": has_development_routes(),
        "--weight-transfer-config": engine.weight_transfer_config is not None,
        "--worker-extension-cls": engine.parallel_config.worker_extension_cls,
        "--enable-sleep-mode": engine.model_config.enable_sleep_mode,
        "--enable-lora": engine.lora_config is not None,
        "--load-format model_share without weight_version": is_copied and not context.setup.settings.weight_version,
        "a program other than the HTTP server of vllm serve": not is_run_by_server(sys.argv),
    }
    if found := [way for way, is_open in ways.items() if is_open]:
        raise _refuse(found, reason)


def _refuse(ways: list[str], reason: str) -> ConfigError:
    return ConfigError(
        f"this engine's weights could change unnoticed through {', '.join(ways)}",
        why=f"the feature weight_updates is off, because {reason}",
        hint="Run vllm serve without that, or use a tested vLLM and include weight_updates in KVFERRY_FEATURES.",
    )
