"""A router on loopback, and requests that name another host."""

import pytest

from kvferry.config import RouterConfig
from kvferry.router.api.hosts import check_host, needs_host_check
from kvferry.router.api.keys import AccessError
from tests.fakes.cluster import serving


@pytest.mark.parametrize("host", ["", "localhost:8000", "a.localhost", "localhost.", "127.0.0.1:1", "[::1]:8000", "upstream"])
def test_names_that_no_site_can_own_are_accepted(host):
    check_host(host, ())


@pytest.mark.parametrize("host", ["site.example", "site.example:8000", "localhost.site.example", "127.0.0.1.site.example", "[a"])
def test_other_names_are_refused_even_if_all_origins_are_allowed(host):
    with pytest.raises(AccessError):
        check_host(host, ("*",))


def test_only_a_router_that_relies_on_loopback_checks_the_host(tmp_path):
    assert needs_host_check(RouterConfig())
    assert needs_host_check(RouterConfig(host="::1"))
    assert not needs_host_check(RouterConfig(host="::"))
    assert not needs_host_check(RouterConfig(api_keys_file=tmp_path))


async def test_foreign_host_gets_neither_inference_nor_the_admin_api(request):
    if request.config.getoption("--router-tls"):
        pytest.skip("HTTPS checks the name itself")
    async with serving([], wait_ready=False, allowed_origins=("https://proxy.example",)) as cluster:
        for path in ("/v1/completions", "/admin/api/GetCluster"):
            response = await cluster.http.post(path, json={}, headers={"host": "site.example:8000"})
            assert response.status_code == 403
            assert "--allowed-origins" in response.text
        response = await cluster.http.post("/admin/api/GetCluster", json={}, headers={"host": "proxy.example"})
        assert response.status_code == 200
