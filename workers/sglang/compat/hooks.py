"""The plugin's hooks. SGLang applies them in every process once all plugins are loaded, and only logs those that fail."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from typing import Any

from sglang.srt.disaggregation.utils import TransferBackend
from sglang.srt.plugins.hook_registry import HookRegistry, HookType
from sglang.srt.server_args import add_disagg_transfer_backend_choices

__all__ = [
    "add_model_info",
    "add_transfer_backend",
    "add_weight_handler",
    "get_creating_queue",
    "observe_other_backends",
    "observe_tokenizer_manager",
    "run_in_api_server",
    "set_disconnect_interval",
    "validate_token_ids",
]

_PACKAGE = "sglang.srt.disaggregation"
_TOKENIZER = "sglang.srt.managers.tokenizer_manager.TokenizerManager"
_QUEUES = ("prefill.PrefillBootstrapQueue", "decode.DecodePreallocQueue")
_creating_queue: ContextVar[Any] = ContextVar("creating_queue")


def add_transfer_backend(backend: str, get_class: Callable[[str], Any]) -> None:
    """Register ``backend`` as a new value of SGLang's ``--disaggregation-transfer-backend`` option.

    ``get_class`` returns the backend's class for a role, such as the KV sender or receiver. Its argument is the string value of
    SGLang's ``KVClassType``.
    """

    def get_kv_class(original: Callable[..., Any], transfer_backend: Enum, class_type: Enum) -> Any:
        return get_class(class_type.value) if transfer_backend.value == backend else original(transfer_backend, class_type)

    def remember(queue: Any) -> None:
        _creating_queue.set(queue)

    members = {each.name: each.value for each in TransferBackend} | {backend.upper(): backend}
    create_enum: Any = Enum
    extended = create_enum("TransferBackend", members, module=TransferBackend.__module__)
    HookRegistry.register(f"{_PACKAGE}.utils.TransferBackend", extended, HookType.REPLACE)
    HookRegistry.register(f"{_PACKAGE}.utils.get_kv_class", get_kv_class, HookType.AROUND)
    for queue in _QUEUES:
        HookRegistry.register(f"{_PACKAGE}.{queue}._init_kv_manager", remember, HookType.BEFORE)
    add_disagg_transfer_backend_choices([backend])


def get_creating_queue() -> Any:
    """Return SGLang's queue that is creating a KV manager. The queue has the tensors; the manager gets only raw pointers."""
    return _creating_queue.get()


def observe_other_backends(backend: str, callback: Callable[[Any, Any], None]) -> None:
    """Call ``callback(queue, kv_args)`` in a scheduler once it has started a transfer backend other than ``backend``."""

    def observe(manager: Any, queue: Any) -> None:
        if queue.transfer_backend.value != backend:
            callback(queue, getattr(manager, "kv_args", None))

    for queue in _QUEUES:
        HookRegistry.register(f"{_PACKAGE}.{queue}._init_kv_manager", observe, HookType.AFTER)


def add_weight_handler(name: str, handler: Callable[..., Any]) -> None:
    """Register ``handler`` under ``name`` as a way to load new weights through SGLang's ``/plugin_weight_update``."""
    target = "sglang.srt.platforms.interface.SRTPlatform.get_weight_update_handlers"
    HookRegistry.register(target, lambda handlers, _: handlers | {name: handler}, HookType.AFTER)


def validate_token_ids(backend: str, check: Callable[[Sequence[int], int], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``check(input_ids, vocab_size)`` for each text-only prompt.

    Prompts with media are skipped, because their placeholder tokens may lie outside the vocabulary. The IDs are converted to an
    array once, for both the check and SGLang, whose own conversion is several times slower.
    """

    def create(
        original: Callable[..., Any],
        manager: Any,
        obj: Any,
        input_text: str | None,
        input_ids: Sequence[int] | None,
        input_embeds: object = None,
        mm_inputs: object = None,
        *args: object,
        **kwargs: object,
    ) -> Any:
        has_media = mm_inputs is not None or getattr(obj, "need_wait_for_mm_inputs", False)
        if _uses(backend) and input_ids and not has_media:
            from kvferry.workers.resume.computation import pack_prompt

            # Converting the prompt to an array overflows if a token ID is huge. Ignore that error, because the vocabulary check
            # below rejects the prompt anyway.
            with suppress(OverflowError):
                input_ids = pack_prompt(input_ids)
            check(input_ids, manager.model_config.vocab_size)
        return original(manager, obj, input_text, input_ids, input_embeds, mm_inputs, *args, **kwargs)

    HookRegistry.register(f"{_TOKENIZER}._create_tokenized_object", create, HookType.AROUND)


def stream_first_token_at_once(backend: str, is_supported: Callable[[], bool]) -> None:
    """Make a decode instance stream the first token as soon as the KV arrives, instead of after its first decode step.

    This applies only if the server uses the transfer backend ``backend``, and the operator has not set SGLang's option
    ``disaggregation_decode_first_token_stream``.
    """

    def set_default(server_args: Any) -> None:
        if server_args.disaggregation_transfer_backend != backend or not is_supported():
            return
        from sglang.srt.arg_groups.model_override_base import resolving_view
        from sglang.srt.arg_groups.overrides import declare_resolution

        if resolving_view(server_args).disaggregation_decode_first_token_stream is None:
            declare_resolution(server_args, backend, disaggregation_decode_first_token_stream="admission")  # noqa: S106

    HookRegistry.register("sglang.srt.arg_groups.pd_disaggregation_hook.handle_pd_disaggregation", set_default, HookType.BEFORE)


def record_kv_events(backend: str, is_wanted: Callable[[], bool]) -> None:
    """Make a scheduler's radix tree record KV events, even if SGLang is not configured to publish them.

    This applies only if the server uses the transfer backend ``backend`` and ``is_wanted()`` is true.
    """

    def build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if _uses(backend) and is_wanted():
            kwargs["enable_kv_cache_events"] = True
        return original(*args, **kwargs)

    HookRegistry.register("sglang.srt.mem_cache.kv_cache_builder.build_kv_cache", build, HookType.AROUND)


def set_disconnect_interval(backend: str, seconds: float) -> None:
    """Make SGLang check every ``seconds`` whether a request's client has disconnected.

    This applies only if the server uses the transfer backend ``backend`` and SGLANG_REQUEST_STATE_WAIT_TIMEOUT is not set.
    """

    def configure(_: None, *__: object, **___: object) -> None:
        from sglang.srt.managers import tokenizer_manager

        if _uses(backend) and "SGLANG_REQUEST_STATE_WAIT_TIMEOUT" not in os.environ:
            tokenizer_manager._REQUEST_STATE_WAIT_TIMEOUT = seconds

    HookRegistry.register(f"{_TOKENIZER}.__init__", configure, HookType.AFTER)


def run_in_api_server(backend: str, start: Callable[[], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``start`` in each HTTP process, but not in the schedulers."""
    observe_tokenizer_manager(backend, lambda _: start())


def run_in_any_api_server(start: Callable[[str], None]) -> None:
    """Call ``start`` with the name of the transfer backend in each process that serves HTTP."""

    def run(_: None, manager: Any, *__: object, **___: object) -> None:
        start(manager.server_args.disaggregation_transfer_backend)

    HookRegistry.register(f"{_TOKENIZER}.__init__", run, HookType.AFTER)


def observe_tokenizer_manager(backend: str, callback: Callable[[Any], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``callback`` with each new ``TokenizerManager``."""

    def run(_: None, manager: Any, *__: object, **___: object) -> None:
        if _uses(backend):
            callback(manager)

    HookRegistry.register(f"{_TOKENIZER}.__init__", run, HookType.AFTER)


def add_model_info(backend: str, describe: Callable[[Any], dict[str, str]]) -> None:
    """If the server uses the transfer backend ``backend``, add the fields that ``describe`` returns to ``/model_info``.

    ``describe`` is called for each response, with SGLang's current serving settings.
    """

    def extend(fields: dict[str, Any], *_: object, **__: object) -> dict[str, Any]:
        from sglang.srt.runtime_context import get_serving

        return fields | describe(get_serving()) if _uses(backend) else fields

    HookRegistry.register("sglang.srt.entrypoints.server_utils.build_model_info_fields", extend, HookType.AFTER)


def _uses(backend: str) -> bool:
    from sglang.srt.runtime_context import get_disagg

    return bool(get_disagg().disaggregation_transfer_backend == backend)
