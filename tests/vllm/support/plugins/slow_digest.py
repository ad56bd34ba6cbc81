"""A vLLM worker extension that delays the checkpoint's digest until the model's directory has a file named ``go``."""

import time

from kvferry.workers.vllm.identity.checkpoints import Checkpoints

_identify_initial = Checkpoints.identify_initial


def _identify_late(checkpoints):
    while not (checkpoints.directory / "go").exists():
        time.sleep(0.05)
    return _identify_initial(checkpoints)


Checkpoints.identify_initial = _identify_late


class SlowDigest:
    pass
