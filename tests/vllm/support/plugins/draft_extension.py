"""Lets the official wheel load a drafter on a CPU, and reads its weights. Loaded with ``--worker-extension-cls``."""

import sys
from contextlib import nullcontext
from types import SimpleNamespace

# vLLM imports its compiler only to tag the drafter, and that import fails in this environment.
sys.modules.setdefault("vllm.compilation.backends", SimpleNamespace(set_model_tag=lambda *_, **__: nullcontext()))


class DraftExtension:
    def sum_draft_parameter(self, suffix):
        [parameter] = [each for name, each in self.get_draft_model().named_parameters() if name.endswith(suffix)]
        return str(float(parameter.sum()))
