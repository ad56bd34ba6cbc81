"""Failures of an S3 store: 503 Slow Down, and malformed credentials."""

import asyncio
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import ConfigError, KvferryError
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.cooldown import Cooldown


class ThrottlingStore(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.num_refusals -= 1
        self.send_response(HTTPStatus.SERVICE_UNAVAILABLE if self.server.num_refusals >= 0 else HTTPStatus.OK)
        for name, value in {"Content-Length": "0", "ETag": "e", "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}.items():
            self.send_header(name, value)
        self.end_headers()

    do_HEAD = do_PUT = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), ThrottlingStore) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        monkeypatch.setattr("kvferry.kvstore.objects.bucket._METADATA_SECONDS", 60.0)
        yield server
        server.shutdown()


@pytest.mark.parametrize(("method", "arguments"), [("has", ()), ("read", (60.0,)), ("write", ([b"content"],))])
async def test_three_refusals_by_the_object_store_are_retried(server, method, arguments):
    bucket = Bucket("s3://bucket", ManualClock())
    server.num_refusals = 3
    await getattr(bucket, method)("name", *arguments)
    assert server.num_refusals == -1
    assert bucket.works(*BucketOperation)


async def test_concurrent_object_store_failures_cause_one_short_backoff_and_a_later_failure_doubles_it(server):
    clock = ManualClock()
    bucket = Bucket("s3://bucket", clock)
    server.num_refusals = 1000
    for limit in 0.5, 1.0:
        outcomes = await asyncio.gather(*(bucket.has(str(number)) for number in range(4)), return_exceptions=True)
        assert all(isinstance(outcome, KvferryError) for outcome in outcomes)
        clock.advance(0.49 * limit)
        assert not bucket.works(BucketOperation.HAS)
        clock.advance(0.52 * limit)
        assert bucket.works(*BucketOperation)


@pytest.mark.parametrize(("name", "ending"), [("AWS_ACCESS_KEY_ID", "\r"), ("AWS_SESSION_TOKEN", "\n")])
def test_credential_with_a_line_break_is_named_but_not_shown(server, monkeypatch, name, ending):
    for variable in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(variable, "s3cr")
    monkeypatch.setenv(name, f"s3cr{ending}")
    with pytest.raises(ConfigError, match=name) as caught:
        Bucket("s3://bucket", ManualClock())
    assert "s3cr" not in str(caught.value)


def test_cooldown_grows_to_a_limit_with_jitter_and_success_resets_it():
    cooldown = Cooldown(Random(0))
    now = 0.0
    shares = set()
    for _ in range(2):
        for limit in 0.5, 1, 2, 4, 8, 16, 30, 30:
            cooldown.record_failure(now, now)
            shares.add((cooldown.ends_at - now) / limit)
            now = cooldown.ends_at
        cooldown.record_success()
        assert not cooldown.is_failing
    assert len(shares) == 16
    assert 0.5 <= min(shares) < max(shares) <= 1
