"""Checks the plugin against Dynamo's own choice of protocol. It runs in Dynamo's environment."""

import copy
import sys
from itertools import permutations
from types import SimpleNamespace

from kvferry.workers import vllm_plugin

OURS = "KvferryConnector"
NIXL = "NixlConnector"
LMCACHE = "LMCacheMPConnector"


def choose(*children, wrapper="MultiConnector"):
    """Return the name of the connector whose protocol Dynamo uses for a MultiConnector, or its error."""
    from dynamo.vllm import kv_connector_protocols as protocols

    extra = {"connectors": [{"kv_connector": name} for name in children]}
    config = SimpleNamespace(kv_transfer_config=SimpleNamespace(kv_connector=wrapper, kv_connector_extra_config=extra))
    before = copy.deepcopy(config)
    try:
        protocol = protocols.make_kv_connector_protocol(config)
    except ValueError as error:
        return str(error)
    assert config == before
    return next(name for name, each in protocols.KV_CONNECTOR_PROTOCOLS.items() if type(protocol) is each)


def main():
    vllm_plugin.register()
    assert not {"dynamo", "ray.serve", "kvferry.workers.stacks"} & sys.modules.keys()
    assert "no PD-capable" in choose(OURS)  # This imports Dynamo, as its worker does before vLLM loads plugins.

    vllm_plugin.register()
    vllm_plugin.register()
    winners = {
        (OURS,): OURS,
        (OURS, LMCACHE): OURS,
        (OURS, "OffloadingConnector"): OURS,
        (OURS, NIXL): NIXL,
        (OURS, NIXL, LMCACHE): NIXL,
        (NIXL, LMCACHE): NIXL,
        (LMCACHE,): LMCACHE,
    }
    for children, winner in winners.items():
        for order in permutations(children):
            assert choose(*order) == choose(*order, wrapper="PdConnector") == winner, order
    assert "no PD-capable" in choose(OURS, "MoRIIOConnector")  # kvferry leaves it the hand-offs, and Dynamo cannot drive it.

    from dynamo.vllm.kv_connector_protocols import KV_CONNECTOR_PROTOCOLS

    protocol = KV_CONNECTOR_PROTOCOLS[OURS](None)
    assert protocol.decode_request_kv_transfer_params(SimpleNamespace(kv_transfer_params=None)) == {}


if __name__ == "__main__":
    main()
