"""Fails a request in vLLM's engine core, because an update has left the weights incomplete."""

from __future__ import annotations

import inspect
from typing import Any

from kvferry.workers.vllm.compat.types import Request


def refuse_request(core: Any, request: Request, failure: str) -> None:
    from vllm.v1.engine import FinishReason

    details = {}
    if "error" in inspect.signature(core._send_finish_outputs_to_client).parameters:
        from vllm.outputs import RequestError

        details["error"] = RequestError("weight_update_failed", f"a weight update failed: {failure}", retryable=True)
    core._send_finish_outputs_to_client([request.request_id], request.client_index, FinishReason.ERROR, **details)
