"""The patches of SGLang's start-up and configuration.

Only the two that every server gets use SGLang's hook registry. That registry merely logs a hook that fails, and ignores later
hooks for a target that any plugin has patched, so the others are applied directly.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from functools import cache
from types import ModuleType
from typing import Any

from sglang.srt.plugins.hook_registry import HookRegistry, HookType
from sglang.srt.server_args import add_disagg_transfer_backend_choices

from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.constants import BACKEND
from kvferry.workers.sglang.pooling import is_pooled

_creating_queue: ContextVar[Any] = ContextVar("creating_queue")


def observe_configuration(before: Callable[[Any], None], after: Callable[[Any], None]) -> None:
    """Call these with the ``ServerArgs`` around their resolution, which each process asks for before it uses them."""

    def observe(resolve: Callable[[Any], None], server_args: Any) -> None:
        before(server_args)
        resolve(server_args)
        after(server_args)

    HookRegistry.register("sglang.srt.server_args.ServerArgs.resolve_once", observe, HookType.AROUND)


def has_rust_server() -> bool:
    from sglang.srt.environ import envs

    return bool(envs.SGLANG_RUST_SERVER.get())


@cache
def allow_dflash_state() -> None:
    """Let a DFLASH drafter have a corrector and a ring, which SGLang allows only with transfer backends that it knows.

    A ring changes the format of hand-offs and of stored pages. Earlier releases had none, so it stays off unless requested.
    """
    from sglang.srt.speculative import dflash_draft_ring, domino_corrector

    def check_ring(check: Callable[..., str | None], /, *args: Any, **kwargs: Any) -> str | None:
        if kwargs.get("disaggregation_transfer_backend") == BACKEND and kwargs.get("disaggregation_mode") != "null":
            if "SGLANG_ENABLE_DFLASH_DRAFT_KV_RING" not in os.environ:
                return "with kvferry it needs SGLANG_ENABLE_DFLASH_DRAFT_KV_RING=1 on both sides"
            kwargs["disaggregation_transfer_backend"] = "nixl"
        return check(*args, **kwargs)

    def check_corrector(check: Callable[..., None], /, *, transfer_backend: str, **kwargs: Any) -> None:
        check(transfer_backend="nixl" if transfer_backend == BACKEND else transfer_backend, **kwargs)

    _intercept_function(dflash_draft_ring, "draft_kv_ring_unsupported_reason", check_ring)
    _intercept_function(domino_corrector, "check_corrector_pd_transfer", check_corrector)


class _PluginLoader:
    """Loads SGLang's plugins in the process that unpickles it."""

    def __reduce__(self) -> tuple[Callable[[], _PluginLoader], tuple[()]]:
        return _load_plugins, ()


def _load_plugins() -> _PluginLoader:
    from sglang.srt.plugins import load_plugins

    load_plugins()
    return _PluginLoader()  # A copy of the arguments may be sent on.


def load_plugins_in_ray_actors(server_args: Any) -> None:
    """Make a scheduler that Ray starts load the plugins when it receives ``server_args``. SGLang's actor does not load them."""
    server_args._kvferry_plugin_loader = _PluginLoader()


@cache
def add_backend_choice(backend: str) -> None:
    """Let SGLang's command line accept ``--disaggregation-transfer-backend`` with the value ``backend``."""
    add_disagg_transfer_backend_choices([backend])


def add_transfer_backend(backend: str, get_class: Callable[[str], Any]) -> None:
    """Register ``backend`` as a new value of SGLang's ``--disaggregation-transfer-backend`` option.

    ``get_class`` returns the backend's class for a role, such as the KV sender or receiver. Its argument is the string value of
    SGLang's ``KVClassType``.
    """
    from sglang.srt.disaggregation import utils

    def get_kv_class(original: Callable[..., Any], transfer_backend: Enum, class_type: Enum) -> Any:
        return get_class(class_type.value) if transfer_backend.value == backend else original(transfer_backend, class_type)

    def remember(create: Callable[..., Any], queue: Any, /, *args: Any, **kwargs: Any) -> Any:
        _creating_queue.set(queue)
        return create(queue, *args, **kwargs)

    # An enum cannot get another member, but it asks _missing_ for a value that it does not know.
    member = object.__new__(utils.TransferBackend)
    member._name_ = backend.upper()
    member._value_ = backend
    intercept(utils.TransferBackend, "_missing_", lambda find, value: member if value == backend else find(value))
    _intercept_function(utils, "get_kv_class", get_kv_class)
    _subscribe_to_queues(Subscriber.CORE, remember)
    add_backend_choice(backend)


def get_creating_queue() -> Any:
    """Return SGLang's queue that is creating a KV manager. The queue has the tensors; the manager gets only raw pointers."""
    return _creating_queue.get()


def observe_other_backends(backend: str, callback: Callable[[Any, Any], None]) -> None:
    """Call ``callback(queue, kv_args)`` in a scheduler once it has started a transfer backend other than ``backend``."""

    def observe(create: Callable[..., Any], queue: Any, /, *args: Any, **kwargs: Any) -> Any:
        manager = create(queue, *args, **kwargs)
        if queue.transfer_backend.value != backend:
            callback(queue, getattr(manager, "kv_args", None))
        return manager

    _subscribe_to_queues(Subscriber.AUDITS, observe)


def add_weight_handler(name: str, handler: Callable[..., Any]) -> None:
    """Register ``handler`` under ``name`` as a way to load new weights through SGLang's ``/plugin_weight_update``."""
    target = "sglang.srt.platforms.interface.SRTPlatform.get_weight_update_handlers"
    HookRegistry.register(target, lambda handlers, _: handlers | {name: handler}, HookType.AFTER)


@cache
def validate_token_ids(backend: str, check: Callable[[Sequence[int], int], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``check(input_ids, vocab_size)`` for each text-only prompt.

    Prompts with media are skipped, because their placeholder tokens may lie outside the vocabulary. The IDs are converted to an
    array once, for both the check and SGLang, whose own conversion is several times slower.
    """
    from sglang.srt.managers.tokenizer_manager import TokenizerManager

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

    intercept(TokenizerManager, "_create_tokenized_object", create)


def stream_first_token_at_once(server_args: Any) -> None:
    """Make a decode instance stream the first token as soon as the KV arrives, instead of after its first decode step.

    This applies only if the operator has not set SGLang's option, whose raw value ``server_args`` keeps.
    """
    from sglang.srt.arg_groups.model_override_base import resolving_view
    from sglang.srt.arg_groups.overrides import declare_resolution

    given = server_args.disaggregation_decode_first_token_stream
    resolved = resolving_view(server_args).disaggregation_decode_first_token_stream
    if given is None and resolved != "admission":
        declare_resolution(server_args, BACKEND, disaggregation_decode_first_token_stream="admission")  # noqa: S106


def record_kv_events(backend: str, is_wanted: Callable[[], bool]) -> None:
    """Make a scheduler's radix tree record KV events, even if SGLang is not configured to publish them.

    This applies only if the server uses the transfer backend ``backend`` and ``is_wanted()`` is true.
    """
    from sglang.srt.mem_cache import kv_cache_builder

    def build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if _uses(backend) and is_wanted():
            kwargs["enable_kv_cache_events"] = True
        return original(*args, **kwargs)

    _intercept_function(kv_cache_builder, "build_kv_cache", build)


def set_disconnect_interval(backend: str, seconds: float) -> None:
    """Make SGLang check every ``seconds`` whether a request's client has disconnected.

    This applies only if the server uses the transfer backend ``backend`` and SGLANG_REQUEST_STATE_WAIT_TIMEOUT is not set.
    """

    def configure() -> None:
        from sglang.srt.managers import tokenizer_manager

        if "SGLANG_REQUEST_STATE_WAIT_TIMEOUT" not in os.environ:
            tokenizer_manager._REQUEST_STATE_WAIT_TIMEOUT = seconds

    run_in_api_server(backend, configure)


def run_in_api_server(backend: str, start: Callable[[], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``start`` in each HTTP process, but not in the schedulers."""
    observe_tokenizer_manager(backend, lambda _: start())


def run_in_any_api_server(start: Callable[[str], None]) -> None:
    """Call ``start`` with the name of the transfer backend in each process that serves HTTP."""
    observe_managers(lambda _: start(_get_backend()))


def observe_tokenizer_manager(backend: str, callback: Callable[[Any], None]) -> None:
    """If the server uses the transfer backend ``backend``, call ``callback`` with each new ``TokenizerManager``."""

    def run(manager: Any) -> None:
        if _uses(backend):
            callback(manager)

    observe_managers(run)


def add_model_info(backend: str, describe: Callable[[Any], dict[str, str]]) -> None:
    """If the server uses the transfer backend ``backend``, add the fields that ``describe`` returns to ``/model_info``.

    ``describe`` is called for each response, with SGLang's current serving settings.
    """
    from sglang.srt.entrypoints import server_utils
    from sglang.srt.runtime_context import get_serving

    def extend(build: Callable[..., dict[str, Any]], /, *args: Any, **kwargs: Any) -> dict[str, Any]:
        fields = build(*args, **kwargs)
        return fields | describe(get_serving()) if _uses(backend) else fields

    _intercept_function(server_utils, "build_model_info_fields", extend)


def observe_managers(callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with each new ``TokenizerManager``, whatever its transfer backend is."""
    from sglang.srt.managers.tokenizer_manager import TokenizerManager

    def initialize(original: Callable[..., None], manager: Any, /, *args: Any, **kwargs: Any) -> None:
        original(manager, *args, **kwargs)
        callback(manager)

    subscribe(TokenizerManager, "__init__", Subscriber.CORE, initialize)


def observe_model_loads(callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with a starting ``Scheduler`` that has loaded its model, before it has a store or a transfer backend."""
    from sglang.srt.managers.scheduler import Scheduler

    def load(original: Callable[[Any], None], scheduler: Any, /) -> None:
        original(scheduler)
        callback(scheduler)

    intercept(Scheduler, "init_model_worker", load)


def _subscribe_to_queues(subscriber: Subscriber, handler: Callable[..., Any]) -> None:
    from sglang.srt.disaggregation.decode import DecodePreallocQueue
    from sglang.srt.disaggregation.prefill import PrefillBootstrapQueue

    for queue in (PrefillBootstrapQueue, DecodePreallocQueue):
        subscribe(queue, "_init_kv_manager", subscriber, handler)


def _intercept_function(module: ModuleType, name: str, handler: Callable[..., Any]) -> None:
    """Intercept a module's function, also in the modules that have already imported it by name."""
    original = getattr(module, name)
    intercept(module, name, handler)
    for importer in list(sys.modules.values()):
        if type(importer) is ModuleType and vars(importer).get(name) is original:
            setattr(importer, name, getattr(module, name))


def _get_backend() -> str:
    from sglang.srt.runtime_context import get_disagg

    return BACKEND if is_pooled() else str(get_disagg().disaggregation_transfer_backend)


def _uses(backend: str) -> bool:
    """Return whether the current engine has ``backend``. A program can create engines with different ones in turn."""
    return _get_backend() == backend
