"""Announces a plain server to routers through its sidecar, and lets the sidecar's drain wait for the server's requests.

A sidecar announces the engine whose cache is registered with it. A plain server hands nothing off, so it registers a
placeholder of a few bytes, which carries the model's fingerprint. That happens in the background, because the server can
also serve without its sidecar.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import partial
from typing import Any

import torch

from kvferry.common.supervisor import restarting
from kvferry.errors import KvferryError
from kvferry.types import Role
from kvferry.workers.client import Client, Engine, KVSpec, PagedCache
from kvferry.workers.sglang.compat.plain import find_store_socket_dir
from kvferry.workers.sglang.compat.runtime import get_local_rank, get_parallel, get_serving
from kvferry.workers.sglang.handoff.rank import count_requests
from kvferry.workers.sglang.identity.weights import get_identity
from kvferry.workers.sglang.sidecar.managed import ensure_sidecar

log = logging.getLogger(__name__)

_ATTACH_SECONDS = 30.0
_RETRY_SECONDS = 5.0
_HEAD_BYTES = 64


class Membership:
    """One rank's registration with its sidecar. It lasts as long as this object, and outlasts restarts of the sidecar."""

    def __init__(self, scheduler: Any) -> None:
        parallel = get_parallel()
        identity = get_identity()
        page_size = scheduler.page_size
        spec = KVSpec(
            identity.fingerprint,
            layers=1,
            heads=1,
            head_dim=_HEAD_BYTES,
            dtype="uint8",
            block_tokens=page_size,
            tp_rank=parallel.attn_tp_rank,
            tp_size=parallel.attn_tp_size,
        )
        self._engine = Engine(
            "sglang",
            Role.BOTH,
            get_serving().served_model_name,
            str(identity.model_dir),
            scheduler.model_config.context_len,
            partial(count_requests, scheduler),
        )
        self._socket_dir = find_store_socket_dir(scheduler) or ensure_sidecar()
        self._client = Client(spec, self._socket_dir, local_rank=get_local_rank())
        self._placeholder = torch.zeros((1, 2, 1, page_size, 1, _HEAD_BYTES), dtype=torch.uint8, device="cpu")
        self._cache: PagedCache | None = None
        threading.Thread(target=self._register, name="kvferry-membership", daemon=True).start()

    @restarting("the announcement of this server")
    def _register(self) -> None:
        problem = ""
        while self._cache is None:
            try:
                self._cache = self._client.register(self._placeholder, engine=self._engine, timeout=_ATTACH_SECONDS)
            except KvferryError as error:
                if str(error) != problem:
                    log.warning("the sidecar at %s cannot announce this server yet: %s", self._socket_dir, error)
                problem = str(error)
                time.sleep(_RETRY_SECONDS)
