"""Names for vLLM's objects in annotations. ``features`` declares the attributes that the connector uses."""

from typing import Any, TypeAlias

BlockPool: TypeAlias = Any
ConnectorOutput: TypeAlias = Any
KVCacheBlock: TypeAlias = Any
KVCacheBlocks: TypeAlias = Any
KVCacheConfig: TypeAlias = Any
Request: TypeAlias = Any
Step: TypeAlias = Any
"""vLLM's ``SchedulerOutput``."""
VllmConfig: TypeAlias = Any
