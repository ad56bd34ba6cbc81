"""The weight status, from a rank's update methods to the header of /health."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest
import torch

from kvferry.common.protocol.weight_status import WEIGHTS_HEADER, WeightStatus, parse_weight_status
from kvferry.workers.resume.asgi import respond
from kvferry.workers.vllm.identity.status import CoreStatus, WeightStatusMiddleware
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.identity.weights import EngineWeights
from tests.fakes.vllm_config import engine_config
from tests.workers.vllm.identity.fake_model import Model

METHODS = ("reload_weights", "start_weight_update", "start_draft_weight_update", "update_weights", "finish_weight_update")


class Engine:
    """An engine core with one rank, whose update methods only run the ``effect`` of a call."""

    def __init__(self, folder):
        self.model = Model(2, 2, bias=False)
        self._effect = None
        methods = dict.fromkeys(METHODS, lambda **_: self._effect())
        self._worker = SimpleNamespace(vllm_config=engine_config(model=str(folder)), get_model=lambda: self.model, **methods)
        WeightWatcher(self._worker, 0, "v1")
        self.read_ranks = mock.Mock(side_effect=lambda: [self._worker.kvferry_get_weight_status()])
        self._core = CoreStatus(EngineWeights(), self.read_ranks, accepts_any_version=False)

    def read(self):
        return parse_weight_status(self._core.read())

    def call(self, method, *args, effect=lambda: None):
        self._effect = effect
        self._core.run_rpc(getattr(self._worker, method), *args)
        return self.read()

    def fail(self, method, *args, after=lambda: None):
        def effect():
            after()
            raise OSError("/private/path")

        with pytest.raises(OSError, match="private"):
            self.call(method, *args, effect=effect)
        return self.read()

    def load(self):
        self.model.load_weights([("weight", torch.ones(2, 2))])


@pytest.fixture
def engine(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    return Engine(tmp_path)


def test_idle_engine_reports_each_new_weight_version_and_queries_its_ranks_once_per_update(engine):
    assert engine.read() == engine.read() == WeightStatus("version:v1")
    assert engine.call("kvferry_set_weight_version", "v2") == WeightStatus("version:v2")
    assert engine.read_ranks.call_count == 2
    assert engine.call("reload_weights", [], effect=engine.load).version.startswith("tensors:")


def test_weight_version_is_unknown_between_a_weight_load_and_the_next_engine_step(engine):
    engine.load()
    assert engine.read() == WeightStatus()


@pytest.mark.parametrize("method", METHODS)
def test_weight_status_shows_no_failure_if_an_update_is_rejected_before_changing_any_weight(engine, method):
    assert engine.fail(method).failure == ""


def test_failed_reload_is_reported_until_one_succeeds(engine):
    failed = WeightStatus(failure="reload_weights raised OSError and left the model incomplete")
    assert engine.fail("reload_weights", after=engine.load) == failed
    assert engine.call("reload_weights", [], effect=engine.load).failure == ""
    assert engine.fail("reload_weights", [], None, False) == failed


@pytest.mark.parametrize("method", ["reload_weights", "start_weight_update"])
def test_setting_a_weight_version_clears_a_failed_update_unless_parameters_are_on_the_meta_device(engine, method):
    engine.fail(method, after=lambda: engine.model.to("meta"))
    assert method in engine.call("kvferry_set_weight_version", "v2").failure
    engine.model.to_empty(device="cpu")
    assert engine.call("kvferry_set_weight_version", "v2") == WeightStatus("version:v2")


@pytest.mark.parametrize("method", ["update_weights", "finish_weight_update"])
@pytest.mark.parametrize("start", ["start_weight_update", "start_draft_weight_update"])
def test_failed_weight_update_is_reported_until_a_later_update_finishes(engine, start, method):
    engine.call(start)
    assert method in engine.fail(method).failure
    assert method in engine.call(start).failure
    assert engine.call("finish_weight_update").failure == ""


def test_weight_status_reports_a_failure_if_ranks_do_not_respond_after_a_failed_reload(engine):
    engine.read_ranks.side_effect = RuntimeError
    assert engine.read() == WeightStatus()
    assert "do not respond" in engine.fail("reload_weights").failure


async def test_health_combines_the_engine_cores_and_does_not_wait_for_a_long_step():
    responses = asyncio.Queue()
    app = WeightStatusMiddleware(lambda scope, receive, send: respond(send, 200, b""), responses.get)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://engine") as http:

        async def check(*cores):
            if cores:
                responses.put_nowait([each.encode() for each in cores])
            return parse_weight_status((await http.get("/health")).headers[WEIGHTS_HEADER])

        assert (await check()).age_seconds is None
        assert (await check(WeightStatus("é\n"), WeightStatus("é\n"))).version == "é\n"
        assert (await check()).version == "é\n"
        mixed = await check(WeightStatus("a"), WeightStatus("b", "failed"))
        assert (mixed.version, mixed.failure) == ("", "failed")
