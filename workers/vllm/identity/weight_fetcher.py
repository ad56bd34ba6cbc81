"""The worker RPC ``kvferry_fetch_weights``, which loads weights that a trainer has published with the Python client."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from kvferry.errors import KvferryError
from kvferry.workers.client import Client
from kvferry.workers.tensor_fit import copy_parts, plan_load, read_model
from kvferry.workers.vllm.compat.draft_reload import NamedTensors, WeightsWithDraft, reload_drafter_with_target
from kvferry.workers.vllm.compat.runtime import get_process_groups


def install_weight_fetcher(worker: Any, socket_dir: Path | None, local_rank: int, model_dir: Path) -> None:
    """Add the RPC ``kvferry_fetch_weights`` to vLLM's ``worker``, which must already have ``kvferry_set_weight_version``."""
    # The kvferry client is kept between weight updates, because mapping the sidecar's shared memory is slow.
    clients: list[Client] = []
    model = read_model(model_dir)  # Its files may be removed before the first update.

    def fetch_weights(handle: str, timeout: float | str = 600.0, *, must_be_whole: bool = False) -> dict[str, str]:
        """Load the weights that a trainer has published as ``handle``, and take their version as the engine's weight version.

        The result has either a ``handle`` with which other engines can fetch the same weights, or an ``error``. With
        ``must_be_whole``, they must replace all tensors of the checkpoint in ``model_dir``.

        A failed fetch is returned instead of raised. vLLM stops reading the ranks' responses at the first exception, and would
        mistake the unread ones for the responses to its next RPC.
        """
        if socket_dir is None:
            return {"error": "kvferry_fetch_weights needs a sidecar. Set socket_dir."}
        if not clients:
            clients.append(Client(address=socket_dir, local_rank=local_rank))
        with ExitStack() as stack:
            try:
                weights = stack.enter_context(clients[0].open_weights(handle, timeout=float(timeout)))
                weights.check_tying(worker.get_model())
                parts = plan_load(model, weights, must_be_whole=must_be_whole)
            except (KvferryError, ValueError) as error:
                _count_failed_ranks(has_failed=True)
                return {"error": str(error)}
            if num_failed := _count_failed_ranks(has_failed=False):
                return {"error": f"{num_failed} other ranks could not fetch the weights {weights.version}"}
            tensors: NamedTensors = copy_parts(weights, parts)
            if draft_names := model.select_for_drafter(weights.keys()):
                draft_parts = {name: parts[name] for name in draft_names}
                tensors = WeightsWithDraft(tensors, copy_parts(weights, draft_parts))
            worker.reload_weights(weights_iterator=tensors)
            worker.kvferry_set_weight_version(weights.version)
            return {"handle": weights.handle}

    worker.kvferry_fetch_weights = fetch_weights
    reload_drafter_with_target(worker)


def _count_failed_ranks(*, has_failed: bool) -> int:
    """Count the ranks that failed to fetch the weights with an all-reduce, so that all ranks load them or none does."""
    count = torch.tensor(int(has_failed), device="cpu")
    for group in get_process_groups():
        if group.world_size > 1:
            torch.distributed.all_reduce(count, group=group.cpu_group)
    return int(count)
