"""A relay between the clients of buckets and the emulators, which can refuse requests."""

import contextlib
import http.client
import http.server
import os
import threading
from collections.abc import Callable
from typing import ClassVar

_REFUSALS = {400: "ExpiredToken", 403: "AccessDenied"}


class Proxy(http.server.BaseHTTPRequestHandler):
    """Passes requests on to an emulator.

    Attributes:
      answers: The number of bytes of each answer so far.
      refuse: Gets the method and the URL of a request, and returns an HTTP status or None.
    """

    answers: ClassVar[list[int]] = []
    refuse: Callable[[str, str], int | None] | None = None
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if status := Proxy.refuse and Proxy.refuse(self.command, self.path):
            content = f"<Error><Code>{_REFUSALS[status]}</Code></Error>".encode()
            self.answer(status, [("Content-Length", str(len(content)))], content)
            return
        with contextlib.closing(http.client.HTTPConnection(self.server.emulator)) as connection:
            connection.request(self.command, self.path, body, dict(self.headers))
            answer = connection.getresponse()
            content = answer.read()
        self.answers.append(len(content))
        self.answer(answer.status, answer.getheaders(), content)

    def answer(self, status, headers, content):
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def handle(self):
        with contextlib.suppress(ConnectionError):  # the clients cancel some requests
            super().handle()

    do_GET = do_HEAD = do_PUT = do_POST = do_PATCH = do_DELETE = forward

    def log_message(self, *_):
        pass


def start_proxies():
    """Puts a ``Proxy`` between each client and its emulator."""
    http.server.ThreadingHTTPServer.request_queue_size = 128
    for name in ("STORAGE_EMULATOR_HOST", "TENSORSTORE_GCS_HTTP_URL", "AWS_ENDPOINT_URL"):
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
        server.emulator = os.environ[name].removeprefix("http://")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        os.environ[name] = f"http://127.0.0.1:{server.server_port}"
