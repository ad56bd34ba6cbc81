"""What must work on Python 3.10. test_python310.py runs this file there, with the socket directories of three sidecars."""

import asyncio
import importlib
import io
import pkgutil
import sys
import tempfile
from contextlib import contextmanager, redirect_stderr
from unittest.mock import Mock, patch

import grpc.aio
import numpy as np
from mooncake.store import MooncakeDistributedStore

import kvferry
from kvferry import cli, errors
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.waiting import wait_for_event
from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from kvferry.workers import vllm_plugin

SPEC = kvferry.KVSpec("model", layers=2, heads=2, head_dim=16, dtype="float32", block_tokens=4)
NEEDS_311 = "needs Python 3.11 or newer"


@contextmanager
def raises(kind, text=""):
    try:
        yield
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def check_modules_that_are_imported_on_demand():
    """Those that need torch, which is not installed, are still compiled, and run their imports from the standard library."""
    importlib.import_module("kvferry.workers.lmcache")
    for name in ("client", "device", "handoff"):
        package = importlib.import_module(f"kvferry.workers.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            try:
                importlib.import_module(module.name)
            except ModuleNotFoundError as error:
                if error.name != "torch":
                    raise
    assert all(f"{feature}" == str(feature) == feature.value for feature in OptionalFeature)


def check_mooncake_api():
    store = MooncakeDistributedStore()
    written = np.random.default_rng(0).bytes(100_000)
    read = np.zeros(len(written), np.uint8)
    assert store.setup() == 0
    assert store.put("key", written) == 0
    assert store.batch_is_exist(["key", "other"]) == [1, 0]
    assert store.batch_get_into(["key"], [read.ctypes.data], [read.nbytes]) == [read.nbytes]
    assert read.tobytes() == written
    assert store.remove_all(force=True) == 1
    store.close()


def check_store(client):
    kv = np.random.default_rng(0).random((2, 2, 8, 2, 16), np.float32)
    tokens = list(range(8))
    assert client.put(tokens, kv) == 8
    assert np.array_equal(client.get(tokens), kv)


def check_handoff(prefill, decode):
    sent = np.random.default_rng(0).random((2, 2, 3, 4, 2, 16), np.float32)
    received = np.zeros_like(sent)
    source = prefill.register(sent)
    target = decode.register(received)
    outgoing = source.send("request", 3)
    outgoing.write([0, 1, 2])
    target.receive("request", [0, 1, 2], source.address).result()
    outgoing.result()
    assert np.array_equal(received, sent)
    with raises(errors.DeadlineExceededError):
        source.send("never-received", 1, timeout=0.05).result()


def check_weights(trainer, worker):
    published = np.arange(1000, dtype=np.float32)
    fetched = np.zeros_like(published)
    worker.fetch_weights(trainer.publish_weights("step-1", {"weight": published}), {"weight": fetched})
    assert np.array_equal(fetched, published)


async def check_interrupted_calls(folder):
    """A closed channel is the peer's failure, and a cancellation is never mistaken for one."""
    arrivals = asyncio.Queue()

    async def hang(*_):
        arrivals.put_nowait(None)
        await asyncio.Event().wait()

    def read_stream(*arguments):
        return anext(rpc.stream(*arguments))

    server = grpc.aio.server()
    handlers = {api.GET_STATUS.method: grpc.unary_unary_rpc_method_handler(hang)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(api.GET_STATUS.service, handlers)])
    address = f"unix:{folder}/socket"
    server.add_insecure_port(address)
    await server.start()
    for start in (rpc.call, read_stream):
        for is_cancelled in (False, True):
            async with rpc.connect(address) as channel:
                call = asyncio.ensure_future(start(channel, api.GET_STATUS, Empty(), 60, "peer"))
                await arrivals.get()
                if is_cancelled:
                    call.cancel()
            with raises(asyncio.CancelledError if is_cancelled else errors.PeerUnavailableError):
                await call
    await server.stop(None)
    assert not await wait_for_event(asyncio.Event(), 0.001)


def check_refusals():
    with raises(errors.ConfigError, NEEDS_311):
        kvferry.Client(SPEC)
    for module in ("workers.vllm.connector", "workers.sglang.hicache", "router.main"):
        with raises(errors.ConfigError, NEEDS_311):
            importlib.import_module(f"kvferry.{module}")
    with redirect_stderr(io.StringIO()) as output:
        assert cli.main(["daemon"]) == 2
    assert NEEDS_311 in output.getvalue()


def check_that_vllm_can_load_the_plugin():
    factory = Mock()
    with patch.dict(sys.modules, {"vllm.distributed.kv_transfer.kv_connector.factory": factory}):
        vllm_plugin.register()
    factory.KVConnectorFactory.register_connector.assert_called_once()


if __name__ == "__main__":
    assert sys.version_info[:2] == (3, 10)
    check_modules_that_are_imported_on_demand()
    check_refusals()
    check_that_vllm_can_load_the_plugin()
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(check_interrupted_calls(scratch))
    check_mooncake_api()
    with kvferry.Client(SPEC, sys.argv[1]) as first, kvferry.Client(SPEC, sys.argv[2]) as second:
        check_store(first)
        check_handoff(first, second)
        check_weights(first, second)
    print("passed")
