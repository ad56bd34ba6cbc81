"""Declares all that the vLLM adapter uses and patches. It can be imported without vLLM.

The features are in ``weights``, ``failover``, ``handoffs``, ``caches``, ``pauses`` and ``server``, and each points to the code
that starts it. They add to the core, whose names are in ``compat.needs``.
"""

from dataclasses import replace

from kvferry.workers.vllm.compat.needs import CORE
from kvferry.workers.vllm.features import caches, failover, handoffs, pauses, server, weights

# A later feature wraps an earlier one, where both patch a method or add middleware.
_FEATURES = (
    server.API_SERVER,
    server.CLEAN_EXIT,
    server.TOKENIZE_TIME,
    server.HIT_COUNTS,
    server.LIVENESS,
    weights.WEIGHT_UPDATES,
    weights.WEIGHT_STATUS,
    server.RESPONSE_WEIGHTS,
    server.ADAPTER_RECEIPTS,
    server.WANTED_WEIGHTS,
    server.BATCH_SIZE,
    server.STEP_TIMES,
    server.BARE_PREFILLS,
    server.RENDERING,
    failover.FAILOVER,
    failover.MOVES_WITH_KV,
    failover.MOVE_ADMISSION,
    failover.MOVES_AT_SHUTDOWN,
    handoffs.LOAD_RESERVE,
    handoffs.LOAD_OVERLAP,
    handoffs.FIRST_TOKEN,
    caches.BLOCK_MAJOR_CACHE,
    caches.PAGE_TABLE_BUDGET,
    caches.CACHE_FEED,
    caches.AUDITS,
    caches.WITHDRAWAL,
    caches.NAN_RECOVERY,
    pauses.PAUSES,
    handoffs.IDLE_WAITS,
)

ADAPTER = replace(CORE, features=_FEATURES)
