"""Tests that Redis and object-store URLs are accepted as users write them, and that errors never show credentials."""

import contextlib
import socket
import traceback
from urllib.parse import quote

import pytest

from kvferry.clock import ManualClock
from kvferry.common.options import parse
from kvferry.config import UpConfig
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError
from kvferry.kvstore.directory.redis_link import RedisLink, Script
from kvferry.kvstore.directory.redis_url import parse_redis_url
from kvferry.kvstore.objects.bucket import Bucket
from tests.fakes.vllm import free_port
from tests.kvstore.directory.redis_rig import ClusterRig, Process, SentinelRig, SingleRig

PASSWORDS = [f"s3cr{mark}s3cr" for mark in ("", "/", "#", "@", "?", ":", "[", ",", " ", "?x=", "/#@?")] + ["123/s3cr"]


def assert_redacted(error):
    assert "s3cr" not in repr(error) + "".join(traceback.format_exception(error, limit=0))


async def ping(url):
    link = RedisLink(url + ("&" if "?password" in url else "?") + "socket_timeout=30")
    try:
        assert "s3cr" not in link.peer
        assert await link.run([Script("return 7", ["key"])]) == [7]
    finally:
        await link.close()


@pytest.mark.parametrize("mode", [SingleRig, SentinelRig, ClusterRig])
async def test_redis_passwords_work_and_are_redacted(tmp_path, mode):
    with contextlib.ExitStack() as stack:
        rig = mode(tmp_path, stack, *([60_000] if mode is SentinelRig else []))
        for password in PASSWORDS:
            for server in rig.data:
                server.ask("CONFIG SET", "requirepass", password)
            await ping(rig.url.replace("//", f"//:{password}@"))
            await ping(rig.url.replace("//", f"//default:{quote(password, safe='')}@"))
            await ping(f"{rig.url}?password={password}")
        with pytest.raises(PeerUnavailableError) as caught:
            await ping(rig.url.replace("//", "//:s3cr/wrong@"))
        assert_redacted(caught.value)


async def test_password_echoed_by_redis_is_redacted(tmp_path):
    with contextlib.ExitStack() as stack:
        port = free_port()
        Process(stack, tmp_path, port, "--save", "", "--rename-command", "AUTH", "")
        with pytest.raises(PeerUnavailableError, match="unknown command") as caught:
            await ping(f"redis://127.0.0.1:{port}?password=s3cr&protocol=2")
        assert_redacted(caught.value)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (" REDIS://host/2/\n", ("single", False, [("host", 6379)], "", {"db": 2})),
        ("redis://:7000?db=3", ("single", False, [("localhost", 7000)], "", {"db": 3})),
        ("valkeys://[::1]:7000", ("single", True, [("::1", 7000)], "", {"db": 0})),
        ("redis+sentinel://a, b:1/main/4", ("sentinel", False, [("a", 26379), ("b", 1)], "main", {"db": 4})),
        ("rediss+cluster://a/0?ssl_ca_certs=/ca", ("cluster", True, [("a", 6379)], "", {"ssl_ca_certs": "/ca"})),
        ("unix://:s3cr/@/run/r.sock?db=1", ("unix", False, [], "/run/r.sock", {"db": 1, "password": "s3cr/"})),
        ("unix:///run/a@b.sock", ("unix", False, [], "/run/a@b.sock", {})),
    ],
)
async def test_redis_url_spellings_are_parsed(url, expected):
    parsed = parse_redis_url(url)
    assert (parsed.mode, parsed.tls, parsed.hosts, parsed.path, parsed.options) == expected
    assert "s3cr" not in repr(parsed)
    await RedisLink(url).close()


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("http://:{}@host", "scheme"),
        ("redis://:{}@host:x", "numeric port"),
        ("redis://:{}@[::1", "brackets"),
        ("redis://:{}@host:70000", "65535"),
        ("redis://:{}@host/cache", "must be a number"),
        ("redis://:{}@a,b", "list of hosts"),
        ("redis://:{}@host?socket_timeout=0", "positive"),
        ("redis://:{}@host?socket_timeout=s3cr", "socket_timeout"),
        ("redis://host?password={}&s3cr", "NAME=VALUE"),
        ("redis://host?password={}&s3cr=1", "query parameters"),
        ("redis+cluster://host?pasword={}", "query parameters"),
        ("redis+sentinel://host/main?pasword={}", "query parameters"),
        ("redis+sentinel://:{}@host", "name the primary"),
        ("redis+cluster://:{}@host/1", "database 0"),
        ("unix://:{}@run/redis.sock", "absolute"),
    ],
)
def test_invalid_redis_url_is_refused(url, cause):
    for password in PASSWORDS:
        with pytest.raises(ConfigError, match=cause) as caught:
            RedisLink(url.format(password))
        assert_redacted(caught.value)


@pytest.mark.parametrize("url", ["{}/kv", "./kv", "~/kv", "file://~/kv", " FILE://{}/kv/ "])
async def test_local_directory_spellings_are_accepted_as_object_urls(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    config = parse(UpConfig, ["--object-url", url.format(tmp_path)], {}, prog="kvferry up")
    await Bucket(config.object_url, ManualClock()).write("name", [b"content"])
    assert (tmp_path / "kv/name").read_bytes() == b"content"


@pytest.mark.parametrize("url", ["s4://key:{}@bucket", "s4://bucket?sig={}", "key:{}@bucket"])
def test_invalid_object_url_is_refused(url):
    for password in PASSWORDS:
        with pytest.raises(ConfigError, match="--object-url") as caught:
            Bucket(url.format(password), ManualClock())
        assert_redacted(caught.value)


@pytest.mark.parametrize("url", ["s3://key:s3cr@bucket?sig=s3cr", "https://user:s3cr@{}/kv?token=s3cr"])
async def test_object_store_failure_is_redacted(url, monkeypatch, caplog):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{refusing.getsockname()[1]}"
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://user:s3cr@{address}")
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        with pytest.raises(KvferryError, match="object store") as caught:
            await Bucket(url.format(address), ManualClock()).write("name", [b"content"])
    assert_redacted(caught.value)
    assert "backing off" in caplog.text
    assert "s3cr" not in caplog.text
    assert ("are ignored" in caplog.text) == url.startswith("s3")


def test_gcs_scheme_is_accepted(monkeypatch):
    opened = []
    monkeypatch.setattr("kvferry.kvstore.objects.bucket.from_url", lambda url, **_: opened.append(url))
    Bucket("gcs://bucket/kv", ManualClock())
    assert opened == ["gs://bucket/kv"]
