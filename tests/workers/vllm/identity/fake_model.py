"""A linear layer that loads weights as vLLM's models do."""

import torch


class Model(torch.nn.Linear):
    def load_weights(self, weights):
        loaded = set()
        for name, tensor in weights:
            self.get_parameter(name).data.copy_(tensor)
            loaded.add(name)
        return loaded
