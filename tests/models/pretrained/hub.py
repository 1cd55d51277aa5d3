"""A model hub on this machine, with the part of huggingface.co's API that a download uses."""

import hashlib
import http.server
import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from jdml.weight_files.hub import _open_repository
from tests.support.waiting import PATIENCE

COMMIT = "0123456789abcdef0123456789abcdef01234567"
MODEL = "somebody/small"
REFUSED = {
    "somebody/private": (401, "RepoNotFound"),
    "somebody/gated": (403, "GatedRepo"),
    "somebody/none": (404, "RepoNotFound"),
    "somebody/busy": (500, ""),
}


class _Handler(http.server.BaseHTTPRequestHandler):
    folder: Path
    asked: list[str]
    commits: Sequence[str]
    faults: list[int | None]

    def log_message(self, *_: object) -> None:
        pass

    def _answer(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_GET(self) -> None:
        self.asked.append(f"{self.command} {self.path}")
        parts = self.path.strip("/").removeprefix("api/models/").split("/")
        name, rest = "/".join(parts[:2]), parts[2:]
        commit = rest[1] if rest and rest[1] != "main" else self.commits[0]
        folder = self.folder / commit if len(self.commits) > 1 else self.folder
        if self.faults:
            if status := self.faults.pop(0):
                self._answer(status, Retry_After="0")
            else:
                self.rfile.read()  # until the client gives up
        elif name != MODEL:
            status, code = REFUSED.get(name, (404, ""))
            self._answer(status, X_Error_Code=code)
        elif rest and rest[1] not in ("main", *self.commits):
            self._answer(404, X_Error_Code="RevisionNotFound")
        elif self.path.startswith("/api/"):
            paths = (x.relative_to(folder) for x in folder.rglob("*") if x.is_file())
            files = [{"rfilename": path.as_posix()} for path in paths]
            about = {"id": MODEL, "modelId": MODEL, "sha": commit, "siblings": files}
            self._answer(200, json.dumps(about).encode(), Content_Type="application/json")
        elif not (file := folder.joinpath(*rest[2:])).exists():
            self._answer(404, X_Error_Code="EntryNotFound")
        else:
            body = file.read_bytes()
            tag = f'"{hashlib.sha1(body).hexdigest()}"'
            self._answer(200, body, ETag=tag, X_Repo_Commit=commit)

    do_HEAD = do_GET


@contextmanager
def serving(
    folder: Path, commits: Sequence[str] = (COMMIT,), faults: list[int | None] | None = None
) -> Iterator[tuple[str, list[str]]]:
    """``(address, requests so far)`` of a hub in which ``somebody/small`` has these files.

    Several ``commits`` each have a subfolder, and the first is the newest. The next requests take
    their statuses from ``faults``, where None is no answer at all.
    """
    asked: list[str] = []
    handler = type("Handler", (_Handler,), {"folder": folder, "asked": asked})
    handler.commits, handler.faults = commits, faults
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", asked
        finally:
            server.shutdown()
            thread.join()


@pytest.fixture
def ask(tmp_path, monkeypatch):
    """Redirects requests for the hub to an address of this machine, with an empty cache."""
    constants = pytest.importorskip("huggingface_hub.constants")
    _open_repository.cache_clear()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    # The environment may set a limit that is too large for a socket without TLS.
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", PATIENCE)

    def to(address):
        monkeypatch.setattr(constants, "ENDPOINT", address)
        template = address + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)

    yield to
    _open_repository.cache_clear()
