"""The failed direct loads that ``held_loads.py`` plays."""

from itertools import product
from typing import NamedTuple

from tests.vllm.cache.gpu_configs import Config


class HeldLoad(NamedTuple):
    """``ending`` is "abort", or vLLM's ``kv_load_failure_policy``. ``holders`` are the ranks whose writes may still land."""

    config: Config
    ending: str = "recompute"
    is_async: bool = True
    holders: tuple[int, ...] = (0, 1)

    def __str__(self):
        return f"{self.config.model}-{self.ending}-{'async' if self.is_async else 'sync'}-{self.holders}"


DENSE = Config(tp=2)
_CONFIGS = [DENSE._replace(model=model) for model in ("dense", "mla", "sliding", "chunked", "mamba", "rswa")]
_CONFIGS += [Config("v4.1", layout="BLHNC", tp=2), Config("sliding", lookahead=4, tp=2)]
WITHOUT_HOLDS = HeldLoad(DENSE, holders=())
HELD_LOADS = [
    *(HeldLoad(*each) for each in product(_CONFIGS, ("recompute", "fail", "abort"), (False, True))),
    *(HeldLoad(DENSE, holders=holders) for holders in ((0,), (1,), (1, 0))),
    WITHOUT_HOLDS,
]
