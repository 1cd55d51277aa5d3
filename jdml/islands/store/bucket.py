"""Stores in buckets, through fsspec. A conditional write creates an object only once."""

import abc
import contextlib
import math
import os
import time
from collections.abc import Iterator
from pathlib import Path

from jdml.islands.store.base import Store, UnusableError
from jdml.runtime import storage
from jdml.runtime.time_limits import seconds_left

Page = tuple[list[str], str | None]
"""Up to 1,000 keys and prefixes of a listing, and the token for the next page."""


class BucketStore(Store):
    """A prefix in a bucket. A subclass adds what differs between the services.

    Each fsspec call gets the remaining time as its timeout, after which it closes its connection
    and stops retrying. Its internal retries are not counted as requests.
    """

    _DELETIONS_PER_REQUEST: int

    def __init__(self, root: Path) -> None:
        super().__init__(os.fspath(root))
        storage.check_name(root)
        # The instance is not shared, because subclasses modify its settings.
        self._files, self._prefix = storage.file_system(root, skip_instance_cache=True)

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Translates a request's errors, and on success records the CPU time of fsspec's thread."""
        with storage.explained(self.name, writing=True, refused=UnusableError):
            yield
        self._files.loop.call_soon_threadsafe(self._read_clock)

    def _read_clock(self) -> None:
        self.processor_seconds = time.thread_time()

    def _is_unsupported(self, error: OSError) -> bool:
        return _status(error) in (400, 405, 501)  # Bad request, not allowed, not implemented.

    def _get(self, key: str) -> bytes | None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            return bytes(self._files.cat_file(f"{self._prefix}/{key}", timeout=seconds_left()))
        return None

    def _put(self, key: str, data: bytes, once: bool) -> None:
        path, mode = f"{self._prefix}/{key}", "create" if once else "overwrite"
        try:
            with self._explained():
                self._files.pipe_file(path, data, mode=mode, timeout=seconds_left())
        except OSError as error:
            if once and _status(error) in (409, 412):  # Conflict, precondition failed.
                raise FileExistsError(
                    f"{self.name}/{key}: another writer created it first"
                ) from error
            raise

    def _names(self, folder: str) -> list[str]:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            # The empty name is that of the object with which a web console marks a folder.
            return list({name.rstrip("/") for name in self._list(folder, "/")} - {""})
        return []

    def _remove(self, folder: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            if paths := [f"{self._prefix}/{folder}/{name}" for name in self._list(folder, "")]:
                self.count(requests=math.ceil(len(paths) / self._DELETIONS_PER_REQUEST))
                self._files.rm(paths, timeout=seconds_left())

    def _delete(self, key: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            self._files.rm_file(f"{self._prefix}/{key}", timeout=seconds_left())

    def _list(self, folder: str, delimiter: str) -> Iterator[str]:
        """The keys below a folder, relative to it. fsspec's ``ls`` asks twice if there are none."""
        bucket, key, _ = self._files.split_path(f"{self._prefix}/{folder}".rstrip("/"))
        prefix, token = f"{key}/".lstrip("/"), None
        while True:
            keys, token = self._page(bucket, prefix, delimiter, token)
            yield from (key.removeprefix(prefix) for key in keys)
            if not token:
                return
            self.count(requests=1)

    @abc.abstractmethod
    def _page(self, bucket: str, prefix: str, delimiter: str, token: str | None) -> Page: ...


class S3Store(BucketStore):
    """``s3://``: Amazon S3, or a compatible service at ``AWS_ENDPOINT_URL``."""

    _DELETIONS_PER_REQUEST = 1000

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._files.max_concurrency = 1  # otherwise s3fs asks for each object's size first
        # The default timeout of 15 s starts once an upload is in the socket's buffer. A slow link
        # takes longer to drain the buffer, so the upload would restart forever.
        self._files.read_timeout = 600
        # With the usual 10, small requests would wait for the connections of large ones.
        self._files.config_kwargs = {"max_pool_connections": 64} | self._files.config_kwargs
        endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
        if ".r2.cloudflarestorage.com" in endpoint:
            self.rewrite_seconds = 1.0

    def _page(self, bucket: str, prefix: str, delimiter: str, token: str | None) -> Page:
        query = {"Bucket": bucket, "Prefix": prefix, "Delimiter": delimiter} | self._files.req_kw
        query |= {"ContinuationToken": token} if token else {}
        page = self._files.call_s3("list_objects_v2", timeout=seconds_left(), **query)
        folders = [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        keys = [entry["Key"] for entry in page.get("Contents", [])]
        return folders + keys, page.get("NextContinuationToken")


class GcsStore(BucketStore):
    """``gs://``: Google Cloud Storage."""

    _DELETIONS_PER_REQUEST = 100
    rewrite_seconds = 1.0

    def _page(self, bucket: str, prefix: str, delimiter: str, token: str | None) -> Page:
        query = {"prefix": prefix or None, "delimiter": delimiter or None, "pageToken": token}
        files, timeout = self._files, seconds_left()
        page = files.call("GET", "b/{}/o", bucket, json_out=True, timeout=timeout, **query)
        keys = [entry["name"] for entry in page.get("items", [])]
        return page.get("prefixes", []) + keys, page.get("nextPageToken")


def _status(error: BaseException | None) -> object:
    """The HTTP status that caused an error of s3fs or gcsfs; None if there was no answer."""
    if error is None:
        return None
    if isinstance(error, FileExistsError):  # gcsfs drops the original status
        return 412
    if isinstance(response := getattr(error, "response", None), dict):
        return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return getattr(error, "code", None) or _status(error.__cause__)
