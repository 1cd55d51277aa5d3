"""What s3fs and gcsfs send for a store, and how their errors are taken.

``test_store.py`` runs this in a network without other hosts.
"""

import http.server
import json
import os
import sys
import threading
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2]))

from benchmarks.harness.emulator import ENVIRONMENT, stay_alone
from tests.support.waiting import PATIENCE


class Scripted(http.server.BaseHTTPRequestHandler):
    """Gives each request the next of ``answers``: a status and a body, or None for silence."""

    protocol_version = "HTTP/1.1"
    answers = []  # noqa: RUF012
    paths = []  # noqa: RUF012
    closed = threading.Event()

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.paths.append(self.path)
        if (answer := self.answers.pop(0)) is None:
            self.rfile.read()
            self.closed.set()
            return
        status, body = answer
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = answer

    def log_message(self, *_):
        pass


def check(scheme: str) -> None:
    from jdml.islands.store import UnusableError, open_store

    store = open_store(f"{scheme}://bucket/job")

    def error(status, code):
        return status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>"

    def page(names, token=None):
        if scheme == "gs":
            items = [{"name": f"job/offers/{name}"} for name in names]
            return 200, json.dumps({"items": items, "nextPageToken": token})
        keys = "".join(f"<Contents><Key>job/offers/{name}</Key></Contents>" for name in names)
        more = f"<NextContinuationToken>{token}</NextContinuationToken>" if token else ""
        return 200, f"<ListBucketResult>{keys}{more}</ListBucketResult>"

    def given(answers, request, *arguments):
        """The request's result; it must ask for exactly these answers, and count them."""
        Scripted.answers[:], Scripted.paths[:], before = answers, [], store.requests
        try:
            return request(*arguments)
        finally:
            assert len(Scripted.paths) == len(answers) == store.requests - before, Scripted.paths

    missing, empty, done = error(404, "NoSuchKey"), page([]), (200, "{}" * (scheme == "gs"))
    assert given([missing], store.get, "a") is None
    given([missing], store.delete, "a")
    assert given([empty], store.names, "offers") == []
    assert given([page(["", "a"], "next"), page(["b"])], store.names, "offers") == ["a", "b"]
    assert "token=next" in Scripted.paths[1].lower()

    exists, conflict = error(412, "PreconditionFailed"), error(409, "ConditionalRequestConflict")
    for lost in (exists, conflict):
        assert given([lost, (200, "theirs")], store.create, "a", b"mine") == b"theirs"
    with pytest.raises(FileExistsError):  # the winner has not finished
        given([conflict, missing], store.create, "a", b"mine")

    given([done, done, exists, (200, "first"), empty], store.prepare)
    with pytest.raises(UnusableError, match="overwrites"):
        given([done, done, done, (200, "second"), empty], store.prepare)
    if scheme == "s3":
        with pytest.raises(UnusableError, match="NotImplemented"):
            given([done, error(501, "NotImplemented"), missing] * 2 + [empty], store.prepare)
        given(
            [
                done,
                error(400, "IncompleteBody"),
                missing,
                done,
                done,
                exists,
                (200, "first"),
                empty,
            ],
            store.prepare,
        )

    store.timeout = 2.0
    Scripted.answers[:] = [None]
    Scripted.closed.clear()
    while Scripted.answers:  # on a slow machine the time may be up before the request is sent
        with pytest.raises(TimeoutError):
            store.put("a", b"late")
    assert Scripted.closed.wait(PATIENCE)  # the client has given up too


if __name__ == "__main__":
    stay_alone()
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Scripted)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}"
    os.environ.update(ENVIRONMENT, AWS_ENDPOINT_URL=address, STORAGE_EMULATOR_HOST=address)
    check("s3")
    check("gs")
