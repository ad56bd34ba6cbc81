"""An agent's turn that exceeds the context gets SGLang's own error, without waiting for its turn."""

from kvferry.config import Engine
from tests.sglang.support.deployments import on_both_and_roles_in_ci
from tests.sglang.support.servers import group_urls
from tests.support.early_refusals import check_early_refusals


@on_both_and_roles_in_ci
async def test_overlong_turns_get_the_error_of_one_sglang_without_waiting(deployment, monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.precheck._SGLANG_RESERVED_TOKENS", 1024)  # Valid turns are sent too.
    monkeypatch.setattr("kvferry.router.backends.proxy.precheck._ROUTINE_SECONDS", 0.0)
    await check_early_refusals(deployment.single.url, 1024, engine=Engine.SGLANG, **group_urls(*deployment.instances))
