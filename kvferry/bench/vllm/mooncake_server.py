"""Runs ``vllm serve`` with ``MooncakeConnector`` patched to use the same router protocol as ``NixlConnector``.

The stock connector expects the router to supply a transfer ID, the prefill engine's ID and its bootstrap address. With this
patch, the prefill response returns all three. The patch is applied on import because vLLM's subprocesses re-import this module.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.mooncake import mooncake_connector
from vllm.entrypoints.cli.main import main

from kvferry.common.lifeline import die_with_parent

_Scheduler = mooncake_connector.MooncakeConnectorScheduler
_stock_on_new_request = _Scheduler.on_new_request
_stock_request_finished = _Scheduler.request_finished


def _on_new_request(self: Any, request: Any) -> None:
    params = request.kv_transfer_params
    if params and params.get("do_remote_decode"):
        params.setdefault("transfer_id", request.request_id)
    _stock_on_new_request(self, request)


def _request_finished(self: Any, request: Any, blocks: Any) -> tuple[bool, dict[str, Any] | None]:
    delay_free, _ = _stock_request_finished(self, request, blocks)
    if not delay_free:
        return False, None
    host, port = mooncake_connector.get_mooncake_bootstrap_addr(self.vllm_config)
    return True, {
        "do_remote_prefill": True,
        "do_remote_decode": False,
        "remote_engine_id": self.vllm_config.kv_transfer_config.engine_id,
        "remote_bootstrap_addr": f"http://{host}:{port}",
        "transfer_id": request.kv_transfer_params["transfer_id"],
    }


_Scheduler.on_new_request = _on_new_request
_Scheduler.request_finished = _request_finished
if not torch.accelerator.is_available():
    torch.accelerator.current_device_index = lambda: 0  # The connector calls this even on CPU-only hosts.

if __name__ == "__main__":
    die_with_parent()
    sys.argv[1:1] = ["serve"]
    main()
