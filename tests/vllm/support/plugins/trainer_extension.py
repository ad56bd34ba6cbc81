"""Updates weights inside a vLLM worker in the ways that RL frameworks do. Loaded with ``--worker-extension-cls``."""

from safetensors.torch import load_file
from vllm.distributed.weight_transfer.base import WeightTransferEngine
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload


class FileTransferEngine(WeightTransferEngine):
    """A weight transfer backend that reads tensors from a file, because vLLM's own backends need a GPU."""

    def init_transfer_engine(self, init_info):
        pass

    def start_weight_update(self):
        initialize_layerwise_reload(self.model)

    def update_weights(self, update_info):
        self.receive_weights(update_info)

    def receive_weights(self, update_info):
        for weight in sorted(load_file(update_info["file"]).items(), reverse=update_info["reverse"]):
            self.model.load_weights([weight])

    def finish_weight_update(self):
        finalize_layerwise_reload(self.model, self.model_config)

    def shutdown(self):
        pass


WeightTransferEngineFactory.register_engine("file", FileTransferEngine)


class TrainerExtension:
    def overwrite_parameter(self, file, name):
        """Write to a parameter without going through any of vLLM's loaders."""
        self.get_model().get_parameter(name).data.copy_(load_file(file)[name])
