r"""Encrypts and authenticates the objects of any kind of store with a job's key.

The store holds::

    encryption.json   created once, readable: the format, a random id of the job, a check of the key
    any other object  "jdml.encrypted.1\n", a random nonce of 12 bytes, AES-256-GCM of the contents

The associated data are the format, the job's id and the object's name, so an object is valid only
under that name. Whoever controls the store still sees names, sizes and times, and can withhold or
delete an object, or return an earlier version of one that is rewritten.
"""

import contextlib
import copy
import json
import os
import re
import secrets
from pathlib import Path

from jdml.islands.store.base import DamagedError, Store
from jdml.runtime import bounded_json, storage
from jdml.runtime.extras import require

KeyFile = str | os.PathLike[str]

FORMAT, KEY_FORMAT = "jdml.encrypted.1", "jdml.key.1"
HEADER = "encryption.json"

_PREFIX, _NONCE_BYTES = f"{FORMAT}\n".encode(), 12
_KEY = "[0-9a-f]{64}"


def write_key(file: KeyFile) -> None:
    """Writes a new random key for one job to a file that only its owner can read.

    Give every island a copy, by another way than the store. Without it the store cannot be read.

    Raises:
      ValueError: the file exists, or is in a bucket.
    """
    if storage.scheme_of(file):
        raise ValueError(f"{file}: a key must stay out of buckets; give a file on this machine.")
    try:
        descriptor = os.open(Path(file).expanduser(), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ValueError(f"{file} exists, and a job may need it; give a new file.") from None
    with open(descriptor, "w", encoding="ascii") as opened:
        opened.write(f"{KEY_FORMAT} {secrets.token_hex(32)}\n")
        opened.flush()
        os.fsync(descriptor)


def read_key(file: KeyFile) -> bytes:
    """The key in a file of :func:`write_key`; no message shows any of it."""
    require("A key for the store", ["cryptography"], "privacy")
    expected = "expected a file that jdml islands key has written"
    try:
        with Path(file).expanduser().open("rb") as opened:
            words = opened.read(256).decode("ascii", "replace")
    except OSError as error:
        name = re.sub(_KEY, "…", os.fspath(file))  # the key may have been given instead of its file
        raise ValueError(f"The key {name}: {error.strerror}; {expected}.") from None
    if not (match := re.fullmatch(rf"{re.escape(KEY_FORMAT)} ({_KEY})\s*", words)):
        raise ValueError(f"{file} holds no key of the format {KEY_FORMAT}; {expected}.")
    return bytes.fromhex(match[1])


class Cipher:
    """Encrypts the objects of the job with this id; ``store`` is the store's name in errors."""

    def __init__(self, key: bytes, job: str, store: str) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aes, self._job, self._store = AESGCM(key), job, store

    def encrypt(self, name: str, data: bytes) -> bytes:
        """The bytes that are stored for an object."""
        nonce = secrets.token_bytes(_NONCE_BYTES)
        return b"".join([_PREFIX, nonce, self._aes.encrypt(nonce, data, self._associated(name))])

    def decrypt(self, name: str, stored: bytes) -> bytes:
        """The contents of an object; raises ``DamagedError`` if it was changed or moved."""
        from cryptography.exceptions import InvalidTag

        rest = memoryview(stored)[len(_PREFIX) :]
        if stored.startswith(_PREFIX) and len(rest) > _NONCE_BYTES:
            nonce, body = rest[:_NONCE_BYTES], rest[_NONCE_BYTES:]
            with contextlib.suppress(InvalidTag):
                return self._aes.decrypt(nonce, body, self._associated(name))
        raise DamagedError(
            f"{self._store}/{name} is damaged (it fails the check with the job's key)"
        )

    def _associated(self, name: str) -> bytes:
        return json.dumps([FORMAT, self._job, name]).encode()


def with_key(store: Store, file: KeyFile | None, *, create: bool = False) -> Store:
    """A copy of the store that encrypts with the job's key; without a key, the store itself.

    Args:
      store: The result of ``open_store``.
      file: The key's file, if one was given.
      create: Whether an empty store becomes an encrypted one. Otherwise nothing is written.

    Raises:
      ValueError: the key does not suit the store.
      OSError: the store cannot be used.
    """
    key = None if file is None else read_key(file)
    header = store.get(HEADER)
    if key is None:
        if header is not None:
            raise ValueError(
                f"{store.name} is encrypted; give the job's key: --islands.key FILE to train, and "
                "--key FILE to read the store."
            )
        return store
    # Another island may have begun the job between the two requests.
    if header is None and store.names("") and (header := store.get(HEADER)) is None:
        raise ValueError(
            f"{store.name} is not empty, and was not created with a key; leave out the key, or "
            "give the job an empty store."
        )
    encrypted = copy.copy(store)
    if header is None:
        job = secrets.token_hex(16)
        encrypted.cipher = Cipher(key, job, store.name)
        if not create:
            return encrypted  # no object is valid for this id
        store.prepare()
        fields = {
            "format": FORMAT,
            "job": job,
            "check": encrypted.cipher.encrypt(HEADER, b"").hex(),
        }
        header = store.create(HEADER, json.dumps(fields).encode())
    try:
        fields = bounded_json.parse(header, HEADER)
        if fields["format"] != FORMAT:
            raise ValueError
        encrypted.cipher = Cipher(key, fields["job"], store.name)
        encrypted.cipher.decrypt(HEADER, bytes.fromhex(fields["check"]))
    except DamagedError:
        raise ValueError(
            f"{file} is not the key of the job in {store.name}; give the one it was created with."
        ) from None
    except ValueError, TypeError, KeyError:
        raise ValueError(
            f"{store.name}/{HEADER} is damaged, or has a later format than {FORMAT}."
        ) from None
    return encrypted
