"""Downloads models by name from a hub: huggingface.co, or the address in ``HF_ENDPOINT``.

The package ``huggingface_hub`` stores files in a cache that all processes of a host share. One
process downloads a file, and the others wait for it.
"""

import functools
import re
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from etils import epath

from jdml.runtime.extras import import_optional
from jdml.weight_files.folder import CHAT_FILES, CONFIG, EXPORTED_FILES, INDEX, ONE_FILE, read_json

# Captures owner/name, and the optional revision after "@".
_NAME = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@([^\s@]+))?", re.ASCII)
# Configuration, tokenizer, and the index of models with several weight files.
_SMALL_FILES = (INDEX, *CHAT_FILES)


class HubName(NamedTuple):
    """A model on the hub: ``owner/name``, and a branch, tag or commit; None is the newest."""

    name: str
    revision: str | None


def hub_name(path: Any) -> HubName | None:
    """Parses ``owner/name`` or ``owner/name@revision``.

    Returns None for any other text, a ``.gguf`` file, or an existing local path.
    """
    found = _NAME.fullmatch(str(path))
    if found is None or found[1].endswith(".gguf") or epath.Path(path).exists():
        return None
    return HubName(found[1], found[2])


def local_path(path: Any, *, weights: bool = False) -> Any:
    """The local path of a model's files; downloads them if ``path`` is a name on the hub.

    Args:
      path: a folder or file, or ``owner/name``.
      weights: whether to download the weights as well, and not only the small files.

    Raises:
      ValueError: the hub does not have this model, or denies access to it.
      ConnectionError: the hub cannot be reached, and the model is not in the cache.
      ImportError: the package ``huggingface_hub`` is not installed.
    """
    model = hub_name(path)
    if model is None:
        return path
    # The cache names the folder after its commit, so ``folder.name`` pins the revision.
    folder, hub_files = _small_files(model)
    if weights:
        for file in hub_files.intersection(EXPORTED_FILES):
            _download(model, file, folder.name)
        index = folder / INDEX
        named = read_json(index).get("weight_map", {}).values() if index.exists() else ()
        for file in sorted(set(named)) or [ONE_FILE]:
            _download(model, file, folder.name)
    return folder


@functools.cache  # weights and tokenizer must come from the same commit
def _small_files(model: HubName) -> tuple[Path, set[str]]:
    """Downloads the configuration and tokenizer files.

    Returns:
      The local folder, and the names of all the model's files on the hub (empty when offline).
    """
    folder = Path(_download(model, CONFIG, model.revision)).parent
    try:
        info = _package(model).HfApi().model_info(model.name, revision=model.revision)
        hub_files = {file.rfilename for file in info.siblings or ()}
    except Exception as error:  # the type depends on the package's HTTP client
        if len(list(folder.iterdir())) == 1:  # only the configuration is cached
            raise _refusal(model, CONFIG, error) from None
        return folder, set()  # the cached version, because the hub cannot be reached
    for file in _SMALL_FILES:
        if file in hub_files:
            _download(model, file, folder.name)
    return folder, hub_files


def _download(model: HubName, file: str, revision: str | None) -> str:
    """Downloads a file unless it is in the cache, and returns its path."""
    hub = _package(model)
    try:
        return hub.hf_hub_download(model.name, file, revision=revision)
    except Exception as error:  # the type depends on the package's HTTP client
        raise _refusal(model, file, error) from None


def _refusal(model: HubName, file: str, error: Exception) -> Exception:
    """Converts the error of a failed download to one with a helpful message."""
    from huggingface_hub import constants, errors

    host = urlsplit(constants.ENDPOINT).netloc
    name = model.name
    status = getattr(getattr(error.__cause__ or error, "response", None), "status_code", None)
    if isinstance(error, errors.GatedRepoError):
        return ValueError(
            f"{name}: access requires accepting the owners' terms at {constants.ENDPOINT}/{name}; "
            "then log in with: hf auth login"
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return ValueError(f"{name}: {host} has no revision {model.revision!r} of this model")
    if isinstance(error, errors.RepositoryNotFoundError) or status in (401, 404):
        if file != CONFIG or isinstance(error, errors.RemoteEntryNotFoundError):
            hint = "; load it with transformers and save it again" if file == ONE_FILE else ""
            return ValueError(f"{name}: {host} has no {file} of this model, which is needed{hint}")
        return ValueError(
            f"{name}: there is no such folder here, and {host} has no public model of this name "
            f"(status {status}); for a private one, log in with: hf auth login"
        )
    reason = (str(error.__cause__ or error).splitlines() or [type(error).__name__])[0]
    return ConnectionError(
        f"{name}: there is no such folder here, and {host} did not return {file} ({reason}); try "
        "again, or pass the folder of a model on this machine"
    )


def _package(model: HubName) -> Any:
    purpose = f"{model.name}: there is no such folder here, and downloading a model"
    return import_optional("huggingface_hub", purpose, "pretrained")
