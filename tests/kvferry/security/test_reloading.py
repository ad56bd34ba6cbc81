"""When watched files are parsed again, and on which thread."""

import errno
import threading
from datetime import timedelta

import pytest

from kvferry.common.metrics import Metrics
from kvferry.config import RouterConfig
from kvferry.router.api import auth, tls
from kvferry.security import Credentials, authority, credentials, reloading
from tests.fakes.cluster import eventually, serving


@pytest.fixture(autouse=True)
def check_on_every_call(monkeypatch):
    monkeypatch.setattr(reloading, "_CHECK_SECONDS", 0)


def format_keys(num_keys, prefix="old"):
    return "".join(f'[[keys]]\nname = "user{number}"\nkey = "{prefix}-{number}"\n' for number in range(num_keys))


def record_calls(monkeypatch, module, name, before=lambda: None):
    """Return a list that receives the thread of each call of a function."""
    threads = []
    function = getattr(module, name)

    def record(*arguments):
        threads.append(threading.current_thread())
        before()
        return function(*arguments)

    monkeypatch.setattr(module, name, record)
    return threads


def accepts(authenticator, key):
    try:
        return bool(authenticator.authenticate({"authorization": f"Bearer {key}"}))
    except auth.AccessError:
        return False


@pytest.mark.parametrize("num_keys", [2, 1000])
async def test_invalid_api_key_file_is_not_parsed_again_until_it_changes_and_the_old_keys_keep_working(
    tmp_path, monkeypatch, num_keys
):
    (path := tmp_path / "keys").write_text(format_keys(num_keys))
    authenticator = auth.Authenticator(RouterConfig(api_keys_file=path), metrics := Metrics())
    calls = record_calls(monkeypatch, auth, "parse_toml")
    path.write_text(format_keys(num_keys, "new") + "oops")
    await eventually(metrics.list_reload_failures, "the failure is reported")
    for _ in range(5):
        assert accepts(authenticator, "old-1")
        assert "invalid TOML" in metrics.list_reload_failures()[0]
    assert len(calls) == 1
    path.write_text(format_keys(num_keys, "new"))
    await eventually(lambda: accepts(authenticator, "new-1") and not metrics.list_reload_failures(), "the repair is loaded")


@pytest.mark.parametrize("module", [tls, credentials], ids=["https", "mtls"])
def test_invalid_certificate_is_not_parsed_again_while_its_files_are_unchanged(pki, monkeypatch, module):
    metrics = Metrics()
    directory = pki / "router"
    if module is tls:
        tls.create_server_context(directory / "tls.crt", directory / "tls.key", metrics)
    else:
        metrics.watch_reloads("mtls", Credentials(directory))
    calls = record_calls(monkeypatch, module, "_load")
    (directory / "tls.key").write_bytes((pki / "admin/tls.key").read_bytes())
    assert all(metrics.list_reload_failures() for _ in range(5))
    assert len(calls) == 1


async def test_a_large_key_file_is_reloaded_in_the_background_without_a_request(tmp_path, monkeypatch):
    (path := tmp_path / "keys").write_text(format_keys(1000))
    async with serving([], wait_ready=False, api_keys_file=path) as cluster:
        may_parse = threading.Event()
        authenticator = cluster.router.authenticator
        calls = record_calls(monkeypatch, auth, "parse_toml", lambda: may_parse.wait(10))
        path.write_text(format_keys(1000, "new"))
        await eventually(lambda: calls, "the router has noticed the change")
        assert (await cluster.http.get("/ready", headers={"x-api-key": "old-1"})).status_code == 503
        assert accepts(authenticator, "old-1")
        may_parse.set()
        await eventually(lambda: accepts(authenticator, "new-1"), "the new keys work")
        assert not accepts(authenticator, "old-1")
        assert [each is threading.current_thread() for each in calls] == [False]


def test_a_key_file_that_could_not_be_read_is_retried(tmp_path, monkeypatch):
    def run_out_of_descriptors(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    (path := tmp_path / "keys").write_text(format_keys(2))
    authenticator = auth.Authenticator(RouterConfig(api_keys_file=path), Metrics())
    path.write_text(format_keys(3, "new"))
    with monkeypatch.context() as patch:
        patch.setattr(type(path), "open", run_out_of_descriptors)
        assert accepts(authenticator, "old-1")
    assert accepts(authenticator, "new-1")


def test_a_certificate_that_is_not_yet_valid_is_retried(pki, monkeypatch):
    watched = Credentials(pki / "router")
    monkeypatch.setattr(authority, "_CLOCK_SKEW", -timedelta(hours=1))
    pki.authority.issue(pki / "router", "router", ["router.kvferry.internal"], timedelta(days=1))
    calls = record_calls(monkeypatch, credentials, "_load")
    assert all("not yet valid" in watched.describe_failure() for _ in range(3))
    assert len(calls) == 3
