"""Plants wrong KV in a running instance through ``audit_extension``."""

import contextlib

LAYER = "model.layers.1.self_attn.attn"
EXTENSION = "--worker-extension-cls=tests.vllm.support.plugins.audit_extension.AuditExtension"


@contextlib.asynccontextmanager
async def planting(instance, kind, layer=LAYER, **fields):
    await instance.rpc("plant", kind=kind, layer=layer, **fields)
    try:
        await instance.complete([1], max_tokens=1)  # The connector checks the weights in the first step after an RPC.
        yield
    finally:
        await instance.rpc("plant")
