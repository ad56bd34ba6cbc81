"""Makes vLLM's API server skip building the text of a prefill response, which kvferry's router would discard."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvferry.common.protocol.trails import DISCARDS_OUTPUT
from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.compat.resume import find_api_request


def skip_discarded_output(client: Any) -> None:
    """Patch an ``AsyncLLM`` not to detokenize the output of prefill requests whose response text will be discarded.

    kvferry's router flags such requests. Unflagged requests are unaffected, because other routers may need the text.
    """
    intercept(client, "generate", _generate)


def _generate(original: Callable[..., Any], /, prompt: Any, sampling_params: Any, *args: Any, **options: Any) -> Any:
    params = (sampling_params.extra_args or {}).get("kv_transfer_params")
    if isinstance(params, dict) and params.get("do_remote_decode") and params.get(DISCARDS_OUTPUT):
        # Skip detokenization, for which vLLM 0.32 would decode the whole prompt to find the first token's text.
        sampling_params.detokenize = False
        sampling_params.stop = []  # Clear the stop strings, which the engine core refuses when detokenization is off.
        _drop_echoes(find_api_request())
    return original(prompt, sampling_params, *args, **options)


def _drop_echoes(request: Any) -> None:
    """Clear a Responses API request's instructions and tools, so that vLLM does not copy them into a reply that is discarded.

    This does not affect the prompt, which vLLM has already built.
    """
    if hasattr(request, "instructions") and hasattr(request, "tools"):
        request.instructions = None
        request.tools = []
        request.tool_choice = "none"
