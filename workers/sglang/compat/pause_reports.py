"""Patches an API server to report aborts as a single server does, and every state in which it can run no request as a pause."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvferry.workers.engine_check import intercept
from kvferry.workers.sglang.constants import MEMORY_RELEASED, REQUESTED_ABORT
from kvferry.workers.sglang.server_flags import ServerFlag


def install(manager: Any) -> None:
    """Patch a ``TokenizerManager``."""
    is_released = ServerFlag(MEMORY_RELEASED, manager.config_value("host"), manager.config_value("port"))

    def is_ready(original: Callable[[], bool]) -> bool:
        # An update without a pause holds new requests, and waits for the running ones. If that happens on both instances of a
        # pair, each can wait for a request whose other half the other one holds, until a router takes it back.
        lock = manager.model_update_lock
        is_updating = lock._writer_active or lock._waiting_writers
        return original() and not is_updating and not is_released.is_set()

    intercept(manager, "is_ready", is_ready)
    intercept(manager, "_handle_abort_finish_reason", _report_abort)


def _report_abort(handle: Callable[..., Any], /, out: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
    """Give an operator's abort the finish reason ``abort``. During a hand-off, SGLang reports it as a failure with status 500."""
    meta_info = out["meta_info"]
    if REQUESTED_ABORT in str(meta_info["finish_reason"].get("message")):
        meta_info["finish_reason"] |= {"message": "Aborted", "status_code": None}
    return handle(out, *args, **kwargs)
