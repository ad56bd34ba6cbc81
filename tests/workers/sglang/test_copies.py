"""A copy of a seed's weights takes its identity only if the seed vouches for all ranks."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from kvferry.workers.sglang.seeds import Label, Origin, Seed, encode_labels, find_origin

OLD = Origin("settings", "revision", "default")
NEW = Origin("settings", "revision", "run | 2")


def fetch_from(status, body):
    """Return the labels of a seed with this response. It closes the connection instead if ``status`` is None."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            if status is not None:
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body.encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.handle_request, daemon=True)
        thread.start()
        labels = Seed(*server.server_address, "key").fetch_labels()
        thread.join()
    return labels


@pytest.mark.parametrize(
    ("labels", "checksums", "expected"),
    [
        pytest.param([Label(OLD, "a"), Label(OLD, "b")], ["a", "b"], OLD, id="equal"),
        pytest.param([Label(OLD, "a"), Label(NEW, "b")], ["b"], NEW, id="one replica is updated"),
        pytest.param([Label(OLD, "a"), Label(OLD, "b")], ["a", "c"], None, id="one rank differs"),
        pytest.param([Label(OLD, "a"), Label(NEW, "b")], ["a", "b"], None, id="ranks of different versions"),
        pytest.param([Label(OLD, None)], [None], None, id="neither can be read"),
        pytest.param([], ["a"], None, id="no labels"),
    ],
)
def test_all_ranks_must_match_one_identity(labels, checksums, expected):
    assert find_origin(labels, checksums) == expected


def test_labels_of_all_data_parallel_replicas_are_read():
    replicas = [Label(OLD, "a"), Label(OLD, None)], [Label(NEW, "c")]
    message = " | ".join(map(encode_labels, replicas))
    assert fetch_from(200, json.dumps({"success": True, "message": message})) == replicas[0] + replicas[1]


@pytest.mark.parametrize(
    ("status", "body"),
    [(400, '{"message": "Unsupported action"}'), (401, ""), (200, '{"message": "Success."}'), (200, "<html>"), (None, "")],
)
def test_seed_that_gives_no_labels_is_reported(status, body, caplog):
    assert fetch_from(status, body) == []
    assert "The seed instance has not identified its weights" in caplog.text
