"""The ``sglang.srt.plugins`` entry point, which adds ``--disaggregation-transfer-backend kvferry`` and a weight transport.

Every SGLang process loads it, and SGLang only logs its errors. So the backend is imported and checked only once it is selected.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from enum import Enum
from functools import cache, partial
from importlib.metadata import version
from typing import Any

from kvferry.errors import ConfigError
from kvferry.options import untested_engine_allowed

__all__ = ["BACKEND", "register", "require_supported_sglang"]

BACKEND = "kvferry"

_SUPPORTED = ("1.0",)
_PACKAGE = "sglang.srt.disaggregation"
# SGLang gives a manager only raw pointers. The queue that creates it has the tensors and the scheduler.
_creating_queue: ContextVar[Any] = ContextVar("creating_queue")


def register() -> None:
    from sglang.srt.disaggregation.utils import TransferBackend
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType
    from sglang.srt.server_args import add_disagg_transfer_backend_choices

    members = {each.name: each.value for each in TransferBackend} | {BACKEND.upper(): BACKEND}
    create_enum: Any = Enum
    extended = create_enum("TransferBackend", members, module=TransferBackend.__module__)
    HookRegistry.register(f"{_PACKAGE}.utils.TransferBackend", extended, HookType.REPLACE)
    HookRegistry.register(f"{_PACKAGE}.utils.get_kv_class", _get_kv_class, HookType.AROUND)
    for queue in ("prefill.PrefillBootstrapQueue", "decode.DecodePreallocQueue"):
        HookRegistry.register(f"{_PACKAGE}.{queue}._init_kv_manager", _remember_queue, HookType.BEFORE)
    HookRegistry.register("sglang.srt.platforms.interface.SRTPlatform.get_weight_update_handlers", _add_weight_handler)
    validate = "sglang.srt.managers.tokenizer_manager.TokenizerManager._validate_one_request"
    HookRegistry.register(validate, _check_token_ids, HookType.BEFORE)
    add_disagg_transfer_backend_choices([BACKEND])


@cache
def require_supported_sglang() -> None:
    """Reject untested versions, because the backends depend on SGLang's internals. Raises ConfigError."""
    installed = version("sglang")
    if not any(f"{installed.partition('+')[0]}.".startswith(f"{each}.") for each in _SUPPORTED):
        what = f"kvferry supports SGLang {' and '.join(_SUPPORTED)}, not {installed}"
        if not untested_engine_allowed():
            raise ConfigError(what, hint="Install a supported version, or set KVFERRY_ALLOW_UNTESTED_ENGINE=1 to try this one.")
        logging.getLogger(__name__).warning("%s; compare the output with that of a single SGLang server", what)


def _add_weight_handler(handlers: dict[str, Any], _platform: object) -> dict[str, Any]:
    from kvferry.workers.sglang.weight_fetcher import fetch_weights

    return handlers | {BACKEND: fetch_weights}


def _check_token_ids(
    manager: Any, _request: object, input_ids: Sequence[int] | None, *, is_multimodal: bool = False, **_: object
) -> None:
    """Raise ValueError, which SGLang returns as HTTP 400, for a token outside the vocabulary.

    It would crash the scheduler, and that of each instance on which a router retries. Media placeholders can have any ID.
    """
    if manager.server_args.disaggregation_transfer_backend != BACKEND or is_multimodal or not input_ids:
        return
    size = manager.model_config.vocab_size
    for token in min(input_ids), max(input_ids):
        if not 0 <= token < size:
            raise ValueError(f"token ID {token} is outside the vocabulary of {size} tokens")


def _remember_queue(queue: Any) -> None:
    _creating_queue.set(queue)


def _get_kv_class(original: Callable[..., Any], transfer_backend: Enum, class_type: Enum) -> Any:
    if transfer_backend.value != BACKEND:
        return original(transfer_backend, class_type)
    require_supported_sglang()
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.disaggregation.common.conn import CommonKVBootstrapServer

    if stock := {"kvargs": KVArgs, "bootstrap_server": CommonKVBootstrapServer}.get(class_type.value):
        return stock
    from kvferry.workers.sglang.pd import decode, prefill

    if class_type.value != "manager":
        return {"sender": prefill.Sender, "receiver": decode.Receiver}[class_type.value]
    queue = _creating_queue.get()
    return partial(
        prefill.PrefillManager if queue.scheduler.disaggregation_mode.value == "prefill" else decode.DecodeManager, queue
    )
