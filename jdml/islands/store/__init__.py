"""The object stores through which islands communicate: a folder or a bucket.

Objects are read and written whole. The only synchronization primitive is an atomic create-if-absent
write ("create once").

To add a kind of store, subclass :class:`Store` in a file of this folder and enter it in ``KINDS``.
``bucket.BucketStore`` has what the services behind fsspec share. A new URL scheme also needs an
entry in ``jdml.runtime.storage.PACKAGES``, which admits it in the paths of data and runs too.
"""

import os
from collections.abc import Callable
from pathlib import Path

from jdml.islands.store.base import TRANSFERS as TRANSFERS
from jdml.islands.store.base import DamagedError as DamagedError
from jdml.islands.store.base import MissingError as MissingError
from jdml.islands.store.base import Store as Store
from jdml.islands.store.base import UnusableError as UnusableError
from jdml.islands.store.bucket import GcsStore, S3Store
from jdml.islands.store.folder import FolderStore as FolderStore
from jdml.runtime import storage

KINDS: dict[str | None, Callable[[Path], Store]] = {
    None: FolderStore,
    "s3": S3Store,
    "gs": GcsStore,
}
"""The class of store for each URL scheme."""


def open_store(path: str | os.PathLike[str]) -> Store:
    """The store of a folder, ``s3://…`` or ``gs://…``; it makes no request.

    Raises:
      ValueError: the scheme is unknown.
      OSError: the package for the scheme is missing.
    """
    root = storage.as_path(path)
    return KINDS[storage.scheme_of(root)](root)
