"""Does the part of a server's start that is the same for all servers, so that they can be forked after it.

Plugins load first, as in ``sglang.launch_server``. ``test_up.py`` covers servers that start without this module.
"""

from importlib import import_module

import_module("sglang.launch_server").load_plugins()

for name in (
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.model_executor.model_runner",
    "sglang.srt.models.registry",
    "kvferry.workers.client.store.sharing",
):
    import_module(name)

# Each scheduler still runs the start-up check, but finds SGLang's source already parsed.
needs = import_module("kvferry.workers.sglang.checks.needs")
for names in (needs.HANDOFFS, needs.RESUME, needs.MOVES, needs.STORAGE, needs.STATES, needs.AUDIT, needs.CACHE_FEED):
    import_module("kvferry.workers.engine_check").find_missing(names)
