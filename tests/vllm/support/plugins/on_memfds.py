"""A connector that schedules as on a GPU, and whose KV cache lies in a memfd that stands in for a dma-buf."""

import sys

import torch

from kvferry.workers.vllm.connector import KvferryConnector
from tests.fakes.dmabufs import MemfdDevice

_device = MemfdDevice()
_zeros = torch.zeros


def _allocate(*shape, **options):
    if sys._getframe(1).f_code.co_name != "allocate_kv_cache":
        return _zeros(*shape, **options)
    return torch.from_numpy(_device.allocate(None, *shape)).view(options["dtype"])


class ConnectorAsOnGpu(KvferryConnector):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        torch.zeros = _allocate

    @staticmethod
    def is_on_gpu(_):
        return True

    def open_device(self, _):
        return _device

    def update_connector_output(self, connector_output):
        for request in (connector_output.finished_recving or set()) - (connector_output.failed_recving or set()):
            print(f"on memfds: loaded {request}", flush=True)
        super().update_connector_output(connector_output)
