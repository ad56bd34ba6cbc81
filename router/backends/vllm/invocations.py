"""Maps a request to SageMaker's ``/invocations`` to the route that vLLM would pass it to. Pure.

The router calls that route instead, so that the request is disaggregated and vLLM checks its API key.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.errors import InvalidRequestError

PATH = "/invocations"
ADAPTER_HEADER = "x-amzn-sagemaker-adapter-identifier"

_SESSION_HEADER = "x-amzn-sagemaker-session-id"
# A field that identifies each kind of request, in the order in which vLLM tries them.
_PATHS = {
    "questions": "/v1/systemone",
    "messages": "/v1/chat/completions",
    **dict.fromkeys(("prompt", "prompt_embeds"), "/v1/completions"),
    "query": "/v1/rerank",
    **dict.fromkeys(("queries", "text_1", "data_1"), "/v1/score"),
}


def choose_path(body: Mapping[str, Any], headers: Mapping[str, str]) -> str:
    """Return the route for a request. Raises InvalidRequestError."""
    if "requestType" in body or _SESSION_HEADER in headers:
        why = "a session is stored on one instance"
        raise InvalidRequestError(f"{PATH} does not support sessions", why=why, hint="Send the request without a session.")
    for field, path in _PATHS.items():
        if field in body:
            return path
    raise InvalidRequestError(
        f"{PATH} cannot tell which API the request is for",
        why=f"it has none of the fields {', '.join(_PATHS)}",
        hint="Call the API's own route, such as /v1/embeddings, /classify or /pooling.",
    )
