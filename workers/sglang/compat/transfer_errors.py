"""Patches SGLang's Messages API to report a failed hand-off or a timeout as its other routes do."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from sglang.srt.entrypoints.anthropic import serving

from kvferry.common.protocol.retries import PAUSED, RUNNING_TIMEOUT, WAITING_TIMEOUT
from kvferry.workers.engine_check import intercept


@cache
def report_transfer_errors() -> None:
    """Keep a failed hand-off's message in a non-streaming response, where SGLang says only "Internal server error".

    A router needs the message to blame the pair instead of the instance, and to recognize an abort, which it must not retry.
    """
    intercept(serving, "_scrub_error_message", _keep_transfer_error)


def _keep_transfer_error(scrub: Callable[[str, int], str], message: str, status_code: int) -> str:
    if message in (PAUSED, RUNNING_TIMEOUT, WAITING_TIMEOUT):
        return message
    start = message.find("KVTransferError")
    return message[start:] if start >= 0 and status_code == 500 else scrub(message, status_code)
