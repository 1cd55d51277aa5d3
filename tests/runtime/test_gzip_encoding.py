"""Objects from ``gcloud storage cp -Z``, whose listed size is that of their compressed bytes."""

import contextlib
import gzip
import http.server
import json
import threading

import fsspec.config
import pytest

from jdml.runtime import storage

URL = "gs://bucket/a.txt"
TEXT = b"".join(b"line %d\n" % number for number in range(5000))
STORED = gzip.compress(TEXT)

pytestmark = pytest.mark.slow  # importing gcsfs


class Bucket(http.server.BaseHTTPRequestHandler):
    """Serves one object. Like Google when it decompresses an object, it ignores ranges."""

    def do_GET(self):
        body = b"{}"
        if "alt=media" in self.path:
            body = TEXT
        elif self.path.partition("?")[0].endswith("/a.txt"):
            info = {"name": "a.txt", "size": len(STORED), "contentEncoding": "gzip"}
            body = json.dumps(info).encode()
        with contextlib.suppress(ConnectionError):  # gcsfs cancels some requests
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_such_an_object_is_read_whole_and_never_in_parts(monkeypatch):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        options = {"endpoint_url": f"http://127.0.0.1:{server.server_port}", "token": "anon"}
        monkeypatch.setitem(fsspec.config.conf, "gs", options)
        try:
            assert storage.as_path(URL).read_bytes() == TEXT
            assert storage.size_of(URL) == storage.as_path(URL).stat().length == len(TEXT)
            with storage.fetched(URL) as copy:
                assert copy.read_bytes() == TEXT
            with pytest.raises(OSError, match="cannot be read in parts; upload it without -Z"):
                storage.read_between(URL, 8, 16)
        finally:
            server.shutdown()
