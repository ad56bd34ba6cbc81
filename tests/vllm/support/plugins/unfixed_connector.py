"""The connector, which overlooks that NIXL has shortened a prompt while the file ``KVFERRY_TEST_UNFIX`` exists."""

import os
from pathlib import Path

from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.connector import KvferryConnector
from kvferry.workers.vllm.store.scheduler import StoreScheduler

__all__ = ["KvferryConnector"]

intercept(StoreScheduler, "follow_prompt", lambda follow, *args: Path(os.environ["KVFERRY_TEST_UNFIX"]).exists() or follow(*args))
