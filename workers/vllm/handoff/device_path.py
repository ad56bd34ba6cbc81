"""Decides whether an engine's options allow the GPU-to-GPU transfers that the ``device_path`` setting asks for."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.types import DevicePath
from kvferry.workers.features import report_off
from kvferry.workers.vllm.compat.caches import CacheGroup, is_rearranged
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.settings import Settings
from kvferry.workers.vllm.topology import Topology

log = logging.getLogger(__name__)


def find_direct_obstacle(
    engine: VllmConfig, topology: Topology, groups: Sequence[CacheGroup], settings: Settings, sibling: str | None = None
) -> str:
    """Return why the engine's options rule out GPU-to-GPU hand-offs, or "" if they do not.

    ``sibling`` is the name of another connector that performs the hand-offs, if there is one.
    """
    obstacles = {
        f"{sibling} performs the hand-offs": sibling is not None,
        "store_dir without socket_dir disables hand-offs": settings.socket_dir is None and settings.sidecar is None,
        "--enable-sleep-mode replaces the KV cache's memory": engine.model_config.enable_sleep_mode,
        "HiSparse rearranges the KV cache": is_rearranged(groups),
        "reshard packs hand-offs": settings.reshard,
        "context parallelism packs hand-offs": topology.has_context_parallelism,
        "pipeline parallelism packs the hand-offs of a model with several KV cache groups": topology.needs_packing(len(groups)),
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def resolve_device_path(settings: Settings, obstacle: str) -> Settings:
    """Return ``settings`` with the values of ``device_path`` and ``gpudirect`` that take effect.

    ``obstacle`` is the reason, if any, why GPU-to-GPU transfers cannot work. With an obstacle, "auto" falls back to staging
    through host memory, and an explicit GPU-to-GPU transport raises ConfigError.
    """
    path = settings.device_path
    if path is DevicePath.STAGED:
        return settings
    if obstacle and path is not DevicePath.AUTO:
        hint = 'Remove that option, or set "device_path" to "auto" or "staged".'
        raise ConfigError(f'"device_path": "{path.value}" cannot be used', why=obstacle, hint=hint)
    if obstacle:
        log.warning('"device_path": "auto" uses no direct path, because %s', obstacle)
        report_off(OptionalFeature.DIRECT_PATH, obstacle, is_expected=True)
        return replace(settings, device_path=DevicePath.STAGED)
    if settings.gpudirect:
        log.warning('"gpudirect" is ignored, because "device_path": "%s" replaces it', path.value)
    return replace(settings, gpudirect=False)
