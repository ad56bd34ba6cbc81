"""The ``sglang.srt.plugins`` entry point, which adds ``--disaggregation-transfer-backend kvferry`` and a weight transport.

Every SGLang process loads it. It registers those two names, and patches nothing else until the configuration selects kvferry.
A plain server, which has no ``--disaggregation-mode``, selects it with a sidecar or the store, and can then be part of a pool.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.audit.orders import read_key
from kvferry.workers.features import report_off
from kvferry.workers.features.feature_set import check_core
from kvferry.workers.features.journal import open_journal
from kvferry.workers.features.loops import report_failing_loops
from kvferry.workers.session.sidecar_options import read_sidecar_variable
from kvferry.workers.sglang import pooling
from kvferry.workers.sglang.checks import require_core
from kvferry.workers.sglang.checks.places import BackendHooks, Place
from kvferry.workers.sglang.constants import BACKEND, FILE_FORMATS
from kvferry.workers.sglang.features import ADAPTER, get_features

log = logging.getLogger(__name__)


def register() -> None:
    # SGLang only logs an error from here. The backend then cannot be selected, so no later check would name the cause.
    check_core(ADAPTER, Place.REGISTRATION)
    from kvferry.workers.sglang.compat import hooks

    hooks.add_backend_choice(BACKEND)
    hooks.add_weight_handler(BACKEND, _fetch_weights)
    hooks.observe_configuration(_prepare, _configure)


def require_supported_sglang() -> None:
    """Raise ConfigError unless SGLang has everything that the transfer backend uses."""
    require_core(Place.SCHEDULER)


def _prepare(server_args: Any) -> None:
    """Install what SGLang needs of the transfer backend while it resolves ``server_args``."""
    if server_args.disaggregation_transfer_backend != BACKEND:
        return
    from kvferry.workers.sglang.compat import hooks

    _unset_foreign_variables()
    if str(server_args.speculative_algorithm).upper() == "DFLASH":
        check_core(ADAPTER, Place.DFLASH)
        hooks.allow_dflash_state()
    if hooks.has_rust_server():  # SGLang then asks for the backend's bootstrap server.
        _configure(server_args)


def _unset_foreign_variables() -> None:
    """Unset the variables that only tune NIXL's and Mooncake's transfers, and with which the server would not start."""
    names = ["SGLANG_DISAGG_STAGING_BUFFER"]
    # This value moves a hand-off's metadata to the GPU. The others select the KV cache's allocator.
    if os.environ.get("SGLANG_MOONCAKE_CUSTOM_MEM_POOL") == "INTRA_NODE_NVLINK":
        names.append("SGLANG_MOONCAKE_CUSTOM_MEM_POOL")
    for name in names:
        if os.environ.pop(name, None):
            log.warning("kvferry ignores %s. KVFERRY_DEVICE_PATH selects how it moves KV.", name)


def _configure(server_args: Any) -> None:
    """Install what SGLang's ``server_args`` ask for. Each process calls this several times, and before it starts others."""
    is_backend = server_args.disaggregation_transfer_backend == BACKEND
    is_plain = server_args.disaggregation_mode == "null"
    is_audited = not is_plain and bool(read_key())
    may_use_store = _may_use_store(server_args)
    is_pooled = is_plain and (is_backend or may_use_store or _has_sidecar())
    pooling.set_pooled(is_pooled=is_pooled)
    if not (is_backend or is_audited or is_pooled or may_use_store):
        return
    open_journal()
    report_failing_loops()
    _start_reports()
    _prepare_identity(server_args.model_path, server_args.revision, server_args.load_format)
    if getattr(server_args, "use_ray", False):
        _prepare_ray_actors(server_args)
    if is_backend:
        _start_backend()
    if is_pooled:
        _start_pooled()
    elif is_backend:
        for handler in get_features().list_handlers(BackendHooks.on_configuration):
            handler(server_args)
    elif is_audited:
        _start_beside_other_backend()


@cache
def _prepare_identity(model: str, revision: str | None, load_format: str) -> None:
    """Note the checkpoint's files. The launcher also hashes them, because it is idle while the schedulers load them."""
    from kvferry.workers.file_digests import note_checkpoint, start_hashing
    from kvferry.workers.loaded_files import find_directory, find_safetensors

    directory = find_directory(model, revision)
    note_checkpoint(directory)
    if load_format in FILE_FORMATS and multiprocessing.parent_process() is None:
        start_hashing(lambda: find_safetensors(directory))


def _has_sidecar() -> bool:
    return bool(os.environ.get("KVFERRY_SOCKET_DIR")) or read_sidecar_variable(os.environ) is not None


def _may_use_store(server_args: Any) -> bool:
    """Return whether HiCache has kvferry's storage backend, or the server has a sidecar for one that is attached later."""
    if not server_args.enable_hierarchical_cache and not server_args.hicache_storage_backend:
        return False
    if os.environ.get("KVFERRY_SIDECAR") or os.environ.get("KVFERRY_SOCKET_DIR"):
        return True
    config = str(server_args.hicache_storage_backend_extra_config)
    if config.startswith("@"):
        try:
            config = Path(config[1:]).read_text(errors="replace")
        except OSError:  # SGLang reports this when it reads the file.
            return False
    return "KvferryStorage" in config


def _prepare_ray_actors(server_args: Any) -> None:
    from kvferry.workers.sglang.compat import hooks

    check_core(ADAPTER, Place.RAY)
    hooks.load_plugins_in_ray_actors(server_args)


def _start_in_process(place: Place) -> None:
    features = get_features()
    features.start(place, features)


@cache
def _start_reports() -> None:
    from kvferry.workers.sglang.compat import hooks

    _start_in_process(Place.ANY_USE)
    hooks.run_in_any_api_server(_add_report_route)


@cache
def _start_features() -> None:
    from kvferry.workers.sglang.compat import hooks

    _start_in_process(Place.BACKEND)
    hooks.observe_tokenizer_manager(BACKEND, _start_api_server)


@cache
def _start_backend() -> None:
    from kvferry.workers.sglang.compat import hooks

    _start_features()
    hooks.add_transfer_backend(BACKEND, _get_backend_class)


@cache
def _start_pooled() -> None:
    _start_in_process(Place.POOL)
    _start_features()
    from kvferry.workers.sglang.compat import plain

    plain.observe_schedulers(_start_plain_scheduler)


def _start_plain_scheduler(scheduler: Any) -> None:
    if pooling.is_pooled():
        require_supported_sglang()
        from kvferry.workers.sglang.startup.scheduler import join_pool

        join_pool(get_features(), scheduler)


@cache
def _start_beside_other_backend() -> None:
    _start_in_process(Place.OTHER_BACKEND)


def _start_api_server(manager: Any) -> None:
    from kvferry.workers.sglang.api_server import ApiServer

    server = ApiServer(manager, get_features())
    get_features().start(Place.TOKENIZER, server)
    if server.app is not None:
        get_features().start(Place.HTTP_SERVER, server)


def _add_report_route(backend: str) -> None:
    """Add the HTTP route that lists disabled kvferry features.

    It is added even if SGLang's transfer ``backend`` is not kvferry, because the KV store and audits work with any backend.
    """
    from kvferry.workers.features.route import add_report_route
    from kvferry.workers.sglang.api_server import find_app

    if app := find_app():
        add_report_route(app)
        if backend != BACKEND:
            report_off(OptionalFeature.FAILOVER, f"its transfer backend is not {BACKEND}", is_expected=True)


def _get_backend_class(kind: str) -> Any:
    require_supported_sglang()
    from kvferry.workers.sglang.compat import disaggregation, hooks

    if stock := {"kvargs": disaggregation.KVArgs, "bootstrap_server": disaggregation.CommonKVBootstrapServer}.get(kind):
        return stock
    from kvferry.workers.sglang.handoff import decode, prefill

    if kind != "manager":
        return {"sender": prefill.Sender, "receiver": decode.Receiver}[kind]
    from kvferry.workers.sglang.startup.scheduler import create_manager

    return partial(create_manager, get_features(), hooks.get_creating_queue())


def _fetch_weights(context: Any, payload: Mapping[str, Any]) -> Any:
    require_core(Place.WEIGHT_FETCH)
    from kvferry.workers.sglang.identity.weight_fetcher import fetch_weights

    return fetch_weights(context, payload)
