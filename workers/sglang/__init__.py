"""kvferry's backends for SGLang: a transfer backend for prefill/decode hand-offs, and a storage backend for HiCache.

Read ``plugin`` first. SGLang loads it in every process, and it registers the transfer backend. ``hicache`` is the storage
backend. The folders have the same names as those of the vLLM connector where they do the same job:

- ``checks`` declares the core and ``features`` the features, and ``startup`` starts those. ``api_server`` holds their middleware.
- ``handoff`` sends KV from prefill to decode instances, and between decode instances when a running request moves.
- ``store`` maps HiCache's host pools to blocks of the KV store.
- ``cache`` describes a scheduler's KV pools.
- ``identity`` identifies the weights, and ``request`` a request's tokens and adapter. ``seeds`` identifies copied weights.
- ``sidecar`` finds or starts the sidecar.
- ``resume`` continues a request that began on another instance.
- ``audit`` lets routers check the KV.
- ``compat`` is the only folder that imports SGLang.

As in SGLang, a *page* is the KV of ``--page-size`` tokens, and to *retract* a request is to preempt it.
"""

from kvferry.common.interpreter import require_python_311

require_python_311("kvferry's SGLang adapter", "Upgrade the engine's Python, or reach the store through one of those.")
