"""A bucket and its identity provider on loopback, which can be slow or refuse requests."""

import contextlib
import json
import os
import threading
import time
from email.utils import formatdate
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

URL = "s3://bucket"


class FakeS3(ThreadingHTTPServer):
    """``objects`` has the content and modification time of each path. ``before(method, path)`` precedes each response."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects = {}
        self.denied_methods = set()
        self.missing_status = HTTPStatus.NOT_FOUND
        self.before = lambda method, path: None

    def handle_error(self, *_):
        """Clients that time out close their connections."""


@contextlib.contextmanager
def serving(monkeypatch, folder):
    """Run the server, and point every endpoint that the SDK could ask for credentials at it."""
    with FakeS3() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        endpoint = f"http://127.0.0.1:{server.server_port}"
        (folder / "pod-token").write_text("token")
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", endpoint)
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{endpoint}/identity")
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(folder / "pod-token"))
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_REGION", "us-east-1")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        try:
            yield server
        finally:
            server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        server = self.server
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        server.before(self.command, self.path)
        if self.path == "/identity":
            token = {"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": "token", "Expiration": "2099-01-01T00:00:00Z"}
            self._respond(HTTPStatus.OK, json.dumps(token).encode())
        elif self.command in server.denied_methods or "list-type" in self.path:
            self._respond(HTTPStatus.FORBIDDEN)
        elif self.command == "PUT":
            server.objects[self.path] = (content, time.time())
            self._respond(HTTPStatus.OK)
        elif self.command == "DELETE":
            server.objects.pop(self.path, None)
            self._respond(HTTPStatus.NO_CONTENT)
        elif self.command == "POST":  # DeleteObjects, with one key
            key = content.decode().partition("<Key>")[2].partition("<")[0]
            server.objects.pop(f"/bucket/{key}", None)
            self._respond(HTTPStatus.OK, f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>".encode())
        elif self.path in server.objects:
            self._respond(HTTPStatus.OK, *server.objects[self.path])
        else:
            self._respond(server.missing_status)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _respond(self, status, content=b"", modified_at=0.0):
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", "e")
        self.send_header("Last-Modified", formatdate(modified_at, usegmt=True))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def log_message(self, *_):
        pass
