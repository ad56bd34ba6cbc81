"""Makes vLLM's scheduler keep a request waiting whenever ``get_num_new_matched_tokens`` returns None.

The connector postpones a request that way, for example until new weights have been checked and the prefix cache cleared. But vLLM
ignores the None, and schedules the request, if it has ``skip_reading_external_kv`` set. vLLM sets that flag for prompt logprobs,
and from 0.36 on after a failed load. This module therefore clears it on a postponed request while vLLM schedules the step, and
restores it afterwards.
"""

from __future__ import annotations

from kvferry.workers.vllm.compat.types import Request

# vLLM does not let a connector postpone a request whose ``skip_reading_external_kv`` is true. Setting these attributes of the
# request to these values makes it false.
_UNRESTRICTED = {"has_failed_kv_load": False, "prefix_cache_hit_limit": None}


class PostponedRequests:
    """Temporarily clears ``skip_reading_external_kv`` on the requests that the connector wants vLLM to keep waiting.

    The connector postpones a request by returning None from ``get_num_new_matched_tokens``, which vLLM ignores if that flag is
    set. Until :meth:`restore` sets the flag again, the connector must keep returning None for these requests. If it reported a
    hit, vLLM would load KV that they must not use.
    """

    def __init__(self) -> None:
        self._restrictions: dict[str, tuple[Request, dict[str, object]]] = {}

    def __contains__(self, request: Request) -> bool:
        return request.request_id in self._restrictions

    def add(self, request: Request) -> None:
        if not getattr(request, "skip_reading_external_kv", False):
            return
        restrictions = {name: getattr(request, name) for name in _UNRESTRICTED if hasattr(request, name)}
        self._restrictions[request.request_id] = request, restrictions
        for name in restrictions:
            setattr(request, name, _UNRESTRICTED[name])

    def restore(self) -> None:
        """Set vLLM's ``skip_reading_external_kv`` flag again on the requests where it was cleared to keep them waiting.

        Call this once vLLM has scheduled the step.
        """
        for request, restrictions in self._restrictions.values():
            for name, value in restrictions.items():
                setattr(request, name, value)
        self._restrictions.clear()
