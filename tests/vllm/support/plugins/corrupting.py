"""A connector that schedules as on a GPU. While ``corrupt`` exists in its ``socket_dir``, it flips one bit of each load."""

import torch

from kvferry.workers.vllm.connector import KvferryConnector


class ConnectorAsOnGpu(KvferryConnector):
    @staticmethod
    def is_on_gpu(_):
        return True

    def register_kv_caches(self, kv_caches):
        self._first_layer = next(iter(kv_caches.values()))
        self._last_blocks = {}
        super().register_kv_caches(kv_caches)

    def get_transfer_results(self, finished_req_ids):
        self._last_blocks |= {load.request: load.blocks[-1] for load in self._worker.plan.loads}
        results = super().get_transfer_results(finished_req_ids)
        if (self._setup.settings.socket_dir / "corrupt").exists():
            for request in results.finished_recving:
                self._first_layer.view(torch.uint8)[self._last_blocks[request], 0, 0, 0] ^= 1
        return results
