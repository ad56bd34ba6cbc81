"""The places in which parts of the adapter are checked and started, and the events that they can receive."""

from enum import StrEnum
from typing import Any

from kvferry.workers.features.declarations import Hooks


class Place(StrEnum):
    """A moment of SGLang's start-up, or a configuration that needs further names."""

    # Every process passes those of these that apply to its server. A plain server that uses kvferry passes BACKEND too.
    # Their context is the FeatureSet.
    REGISTRATION = "any server"
    ANY_USE = "any use of kvferry"
    BACKEND = "transfer backend"
    POOL = "plain server"
    OTHER_BACKEND = "another transfer backend"

    # The context of these is an ApiServer. An offline engine has only the first.
    TOKENIZER = "tokenizer manager"
    HTTP_SERVER = "HTTP server"

    # The context of these is a Rank.
    SCHEDULER = "scheduler"
    DECODE = "decode scheduler"
    PLAIN = "plain scheduler"
    HICACHE_PREFILL = "prefill scheduler with HiCache"

    # These are checked by the code that finds out that they apply.
    AUDITED_SCHEDULER = "scheduler of another transfer backend"
    LOADED_MODEL = "scheduler that has loaded its model"
    RESPONSES = "Responses API"
    CACHE_GROUPS = "hybrid model"
    WINDOWS = "sliding windows"
    STATES = "recurrent states"
    STORED_STATES = "recurrent states in the store"
    DFLASH = "DFLASH drafter"
    PIPELINE = "prefill pipeline"
    DIRECT_PATH = "direct path"
    DIRECT_PIPELINE = "decode pipeline with a direct path"
    ROUTED_EXPERTS = "returning routed experts"
    MANAGED_SIDECAR = "managed sidecar"
    RAY = "schedulers that Ray starts"
    STORE = "store"
    HYBRID_STORE = "store of a hybrid model"
    WEIGHT_FETCH = "loading published weights"


class BackendHooks(Hooks):
    """The events of each process whose transfer backend is kvferry."""

    def on_configuration(self, server_args: Any, /) -> None:
        """Run with the ``ServerArgs`` of each engine that this process creates, possibly several times."""
