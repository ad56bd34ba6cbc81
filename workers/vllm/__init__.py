"""The vLLM KV connector, which hands KV off between instances and shares it through the KV store.

Read ``connector`` first. vLLM loads it, and it delegates to one of the ``roles``, which run ``scheduler_side`` in the scheduler
process and ``worker_side`` in each rank. For each engine step, the scheduler sends the ranks a *plan* (``metadata``), and each
rank replies with a *report*. That is the core, which patches nothing. ``features`` declares it, and all that is added to it.
``settings``, ``topology`` and ``constraints`` read and check the configuration. ``records`` has the scheduler's state of each
request, and ``groups`` says which of a prompt's blocks each KV cache group must transfer. ``nans``
contains a request's NaNs. Imports point down the layers that ``pyproject.toml`` lists.

The folders have the same names as those of the SGLang adapter where they do the same job:

- ``handoff`` sends KV from prefill to decode instances, with ``packing`` where their blocks do not line up.
- ``first_token`` sends the prefill instance's sampled token along with the KV.
- ``store`` reads and writes the KV store.
- ``cache`` describes the KV cache's memory, and ``identity`` decides whether two engines compute the same KV.
- ``sidecar`` starts the sidecar and keeps each rank attached to it.
- ``resume`` continues a request that began on another instance, and ``server`` extends vLLM's API servers.
- ``audit`` lets routers check the KV, and ``metrics`` has the counters.
- ``compat`` is the only folder that imports vLLM.

The *arena* is the sidecar's shared memory, into which a KV cache on a CPU can move. A *sibling* is another child of the same
MultiConnector. An *obstacle* is the reason why a feature cannot be used.
"""

from kvferry.common.interpreter import require_python_311

require_python_311("kvferry's vLLM connector", "Upgrade the engine's Python, or reach the store through one of those.")
