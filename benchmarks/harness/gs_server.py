"""An emulator of gs:// on port 9023: ``gcp-storage-emulator`` with what TensorStore and gcsfs need.

By itself the emulator answers a download (``GET …/o/OBJECT?alt=media``) without the object's
generation in ``x-goog-generation``, and ignores ``ifGenerationMatch``. TensorStore then refuses to
replace a file that it has read ("Malformed StorageGeneration"), and an object that must not exist
is overwritten. It also takes the parts of an upload only by ``PUT``, whereas gcsfs uses ``POST``.
"""

import functools
import http.server
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

PORT = 9023


def main() -> None:
    """Serves an empty ``gs://bucket`` from memory until it is killed."""
    # By itself it takes one connection at a time, and its storage is not made for several.
    http.server.ThreadingHTTPServer.request_queue_size = 128
    http.server.HTTPServer = http.server.ThreadingHTTPServer  # type: ignore[misc]
    from gcp_storage_emulator import server, storage  # type: ignore[import-untyped]

    # After each change it would serialize all that it has ever held, which it never reads again.
    storage.Storage._write_config_to_file = lambda self: None
    server.HANDLERS = tuple(
        (path, {method: with_generations(handler) for method, handler in handlers.items()})
        for path, handlers in server.HANDLERS
    )
    handle, lock = server.Router.handle, threading.Lock()

    def one_at_a_time(*arguments: Any) -> None:
        with lock:
            handle(*arguments)

    server.Router.handle = one_at_a_time
    server.create_server("127.0.0.1", PORT, in_memory=True, default_bucket="bucket").start()
    time.sleep(1e9)


def with_generations(handler: Callable[..., None]) -> Callable[..., None]:
    """Adds the conditions and the header to a handler of the emulator."""
    from gcp_storage_emulator.handlers import objects  # type: ignore[import-untyped]

    @functools.wraps(handler)
    def handle(request: Any, response: Any, storage: Any) -> None:
        asked, name = request.query, _name(request)
        generation = _generation(storage, request, name)
        for key, fails in (("ifGenerationMatch", False), ("ifGenerationNotMatch", True)):
            if key not in asked or "upload_id" in asked:  # such an upload was checked at its start
                continue
            if (asked[key][0] == generation) == fails:
                unchanged = fails and request.method == "GET"
                response.status = (
                    HTTPStatus.NOT_MODIFIED if unchanged else HTTPStatus.PRECONDITION_FAILED
                )
                return
        (objects.upload_partial if "upload_id" in asked else handler)(request, response, storage)
        if request.method == "GET" and generation != "0":
            response["x-goog-generation"] = generation

    return handle


def _name(request: Any) -> str | None:
    """The object of a request: in its path, its query or, for an upload, its content."""
    if "object_id" in (request.params or {}):
        return str(request.params["object_id"])
    if "name" in request.query:
        return str(request.query["name"][0])
    if "uploadType" in request.query and isinstance(request.data, dict):
        return (request.data.get("meta") or request.data).get("name")
    return None


def _generation(storage: Any, request: Any, name: str | None) -> str:
    """The generation of an object; ``"0"``, as in conditions, if there is none."""
    from gcp_storage_emulator.exceptions import NotFound  # type: ignore[import-untyped]

    try:
        return str(storage.get_file_obj(request.params["bucket_name"], name)["generation"])
    except NotFound, KeyError:
        return "0"


if __name__ == "__main__":
    main()
