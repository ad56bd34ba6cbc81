"""Reloads an MTP drafter with published weights, as vLLM does only with a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvferry.workers.engine_check import intercept

NamedTensors = Iterable[tuple[str, Any]]


@dataclass(frozen=True, slots=True)
class WeightsWithDraft:
    """A ``weights_iterator`` for the target model that also has the tensors for its drafter."""

    target: NamedTensors
    draft: NamedTensors

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(self.target)


def reload_drafter_with_target(worker: Any) -> None:
    """Patch the model runner, so that the drafter also loads while the KV cache lends its memory. It must be vLLM 0.36's."""
    runner = worker.model_runner
    spec = worker.vllm_config.speculative_config
    if spec is None or not hasattr(runner, "draft_context"):
        return
    target = worker.vllm_config.model_config
    draft = spec.draft_model_config
    if draft is not None and draft is not target and draft.model == target.model and not spec.prefill_context_kv_only:
        intercept(runner, "reload_weights", partial(_reload, worker))


def _reload(worker: Any, reload: Callable[..., None], /, weights_iterator: Any = None, *args: Any, **kwargs: Any) -> None:
    """Load the drafter first, so that the target's tensors win where they share parameters."""
    drafter = worker.model_runner.get_draft_model()
    if drafter is not None and isinstance(weights_iterator, WeightsWithDraft):
        _reload_drafter(worker, drafter, weights_iterator.draft)
    reload(weights_iterator, *args, **kwargs)


def _reload_drafter(worker: Any, drafter: Any, weights: NamedTensors) -> None:
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader.reload.inplace import reload_weights
    from vllm.model_executor.model_loader.utils import get_draft_load_config

    spec = worker.vllm_config.speculative_config
    config = spec.apply_draft_overrides(worker.vllm_config)
    overrides = {"model_config": spec.draft_model_config, "load_config": get_draft_load_config(config)}
    with worker.model_runner.draft_context(), set_current_vllm_config(config):
        reload_weights(config, drafter, weights_iterator=weights, weights_path=None, is_checkpoint_format=True, **overrides)
