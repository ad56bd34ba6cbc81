"""Requests that the router cannot parse, and what it reveals of them."""

import asyncio
import json
import logging

import pytest

from tests.fakes import https
from tests.fakes.cluster import serving

SECRET = b"s3cret-of-the-client"
POST = b"POST /v1/completions HTTP/1.1\r\nHost: router\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
REQUESTS = {
    "key from a CRLF file": [POST + b"Authorization: Bearer %b\r\r\nContent-Length: 0\r\n\r\n" % SECRET],
    "key in a later segment": [POST + b"x-api-key: ", SECRET + b"\r\r\n\r\n"],
    "key with a line feed": [POST + b"Authorization: Bearer \n%b\r\n\r\n" % SECRET],
    "key with a NUL": [POST + b"x-kvferry-key: %b\0\r\n\r\n" % SECRET],
    "space before the colon": [POST + b"x-gateway-secret : %b\r\n\r\n" % SECRET],
    "oversized header": [POST + b"Cookie: %b\r\n\r\n" % (SECRET * 4000)],
    "key in an invalid URL": [b"GET /v1/models?key=%b x HTTP/1.1\r\n\r\n" % SECRET],
    "not HTTP": [SECRET + b"\r\n\r\n"],
    "prompt in a broken chunk": [POST + CHUNKED + b"%b\r\n" % SECRET],
}


async def exchange(url, segments):
    reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), ssl=https.create_client_context())
    for segment in segments:
        writer.write(segment)
        await asyncio.sleep(0.02)  # If the segments merge nevertheless, the test only covers less.
    response = await reader.read()
    writer.close()
    await writer.wait_closed()
    return response


@pytest.mark.parametrize("segments", REQUESTS.values(), ids=REQUESTS)
async def test_a_malformed_request_is_refused_without_quoting_it(segments, caplog):
    caplog.set_level(logging.DEBUG)
    async with serving([], wait_ready=False) as router:
        response = await exchange(router.url, segments)
    head, _, body = response.partition(b"\r\n\r\n")
    assert SECRET[:6].decode() not in caplog.text + response.decode()
    assert "Traceback" not in caplog.text
    assert head.split()[1] == b"400"
    assert "not valid HTTP" in json.loads(body)["error"]["message"]


async def test_an_unread_body_that_is_malformed_is_not_logged(caplog):
    async with serving([], wait_ready=False) as router:
        head = b"POST /unknown HTTP/1.1\r\nHost: router\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(SECRET)
        assert (await exchange(router.url, [head, SECRET])).split()[1] == b"404"
    assert "Traceback" not in caplog.text
