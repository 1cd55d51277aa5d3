"""Downloads models by name from a hub: huggingface.co, or the address in ``HF_ENDPOINT``.

The package ``huggingface_hub`` stores files in a cache that all processes of a host share. One
process downloads a file, and the others wait for it.
"""

import contextlib
import functools
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from etils import epath

from jdml._checks import abridged
from jdml.runtime.extras import import_optional
from jdml.weight_files.folder import (
    CHAT_FILES,
    CONFIG,
    INDEX,
    LIBRARY_STEMS,
    ONE_FILE,
    PIPELINE,
    PYTORCH_SUFFIXES,
    choose_entry_file,
    list_entry_files,
    parse_weights_name,
    read_json,
)
from jdml.weight_files.small_files import PROCESSING_FILES, select_small_files

# Captures owner/name, a path in that repository, and the revision after "@".
_NAME = re.compile(r"(\w[\w.-]*/\w[\w.-]*)((?:/\w[\w.-]*)*)(?:@([^\s@]+))?", re.ASCII)

RUNS = "runs"  # the conventional folder of runs


class HubName(NamedTuple):
    """A model on the hub: ``owner/name``, and a branch, tag or commit; None is the newest."""

    name: str
    revision: str | None


class _Repository(NamedTuple):
    """One commit of a model.

    Attributes:
      model: The model's name and revision, as the user gave them.
      folder: Its folder in the cache, which is named after the commit.
      files: The paths of its files.
      is_cache_only: Whether the hub could not be reached, so that only cached files are known.
    """

    model: HubName
    folder: Path
    files: Collection[str]
    is_cache_only: bool

    def download(self, file: str) -> Path:
        """Downloads a file unless it is in the cache, and returns its path."""
        return _download(self.model, file, self.folder.name)

    def download_weights(self, entry: str) -> Path:
        """Downloads an entry file, and its shards if it is an index."""
        file = self.download(entry)
        if file.suffix == ".json":
            for shard in sorted(set(read_json(file).get("weight_map", {}).values())):
                self.download(entry.removesuffix(file.name) + shard)
        return file


class DownloadedWeights(NamedTuple):
    """The entry file of a model in the cache, and whether only the cache could be consulted."""

    file: Path
    is_cache_only: bool


def hub_name(path: Any) -> HubName | None:
    """Parses ``owner/name`` or ``owner/name@revision``.

    Returns None for any other text, a ``.gguf`` file, or an existing local path.
    """
    match parse_hub_path(path):
        case (model, ""):
            return model
    return None


def parse_hub_path(path: Any) -> tuple[HubName, str] | None:
    """Like :func:`hub_name`, but also parses and returns the ``vae`` of ``owner/name/vae``."""
    found = _NAME.fullmatch(str(path))
    if found is None or found[1].endswith(".gguf") or epath.Path(path).exists():
        return None
    return HubName(found[1], found[3]), found[2].removeprefix("/")


def local_path(path: Any, *, weights: bool = False) -> Any:
    """The local path of a decoder's files; downloads them if ``path`` is a name on the hub.

    Args:
      path: a folder or file, or ``owner/name``.
      weights: whether to download the weights as well, and not only the small files.

    Raises:
      ValueError: the path is local and missing, or the hub lacks this model or denies access.
      ConnectionError: the hub cannot be reached, and the model is not in the cache.
      ImportError: the package ``huggingface_hub`` is not installed.
    """
    model = hub_name(path)
    if model is None:
        return path
    if model.name.startswith(f"{RUNS}/") and model.revision is None:
        raise ValueError(
            f"{model.name}: there is no such folder in {Path.cwd()}. Check that the run has "
            "started there, and has been exported"
        )
    repository = _open_repository(model)
    repository.download(CONFIG)
    for file in (INDEX, *(PROCESSING_FILES if weights else CHAT_FILES)):
        if file in repository.files:
            repository.download(file)
    if weights:
        repository.download_weights(INDEX if INDEX in repository.files else ONE_FILE)
    return repository.folder


def download_model(model: HubName, path: str) -> DownloadedWeights:
    """Downloads the weights and small files of any library's model; raises as :func:`local_path`.

    Args:
      model: The repository.
      path: A subfolder or an entry file in it; empty for its root.
    """
    repository = _open_repository(model)
    entry = path if parse_weights_name(path) else _choose_weights(repository, path)
    name = entry.rpartition("/")[2]
    prefix = entry.removesuffix(name)
    meaning = parse_weights_name(name)
    assert meaning is not None

    def read(name: str) -> bytes:
        return repository.download(prefix + name).read_bytes()

    for small_file in select_small_files(_list_below(repository, prefix), meaning.stem, read):
        repository.download(prefix + small_file)
    return DownloadedWeights(repository.download_weights(entry), repository.is_cache_only)


def _list_below(repository: _Repository, prefix: str) -> list[str]:
    return sorted(x.removeprefix(prefix) for x in repository.files if x.startswith(prefix))


def _choose_weights(repository: _Repository, subfolder: str) -> str:
    """Returns the path of a subfolder's entry file; raises ``ValueError`` with the choices."""
    prefix = f"{subfolder}/" if subfolder else ""
    paths = _list_below(repository, prefix)
    entries = list_entry_files(paths)
    entry = choose_entry_file([path for path in paths if "/" not in path])
    # Beside its subfolders, a pipeline may have a large file with all models in another format.
    if entry and (entries[entry].stem in LIBRARY_STEMS or PIPELINE not in paths):
        return prefix + entry
    where = f"{repository.model.name}/{prefix}".removesuffix("/")
    pickles = [path for path in paths if path.endswith(PYTORCH_SUFFIXES)]
    if pickles and not entries:
        raise ValueError(
            f"{where} has no safetensors, and {pickles[0]} is a pickle of PyTorch, which can run "
            "code when it is opened; load it with its library and save it again"
        )
    if not entries:  # the subfolder may be misspelled
        prefix, entries = "", list_entry_files(repository.files)
    # A subfolder stands for all its files.
    choices = sorted({x.rpartition("/")[0] or x for x in entries})
    if not choices:
        return f"{subfolder}/{ONE_FILE}".removeprefix("/")  # its download tells what is wrong
    choices = [f"{repository.model.name}/{prefix}{choice}" for choice in choices]
    raise ValueError(f"{where} is not a single model; give one of {abridged(choices, 8)}")


@functools.cache  # weights and tokenizer must come from the same commit
def _open_repository(model: HubName) -> _Repository:
    """Lists a model's files on the hub, or else those in the cache."""
    hub = _package(model)
    try:
        info = hub.HfApi().model_info(model.name, revision=model.revision)
    except Exception as error:  # the type depends on the package's HTTP client
        return _open_cached(model, error)
    files = [file.rfilename for file in info.siblings or ()]
    # A download by the revision's name records its commit in the cache, for use without the hub.
    first = min(
        files, key=lambda x: (x != CONFIG, not x.endswith((".json", ".md"))), default=CONFIG
    )
    folder = _download(model, first, model.revision).parents[first.count("/")]
    return _Repository(model, folder, files, is_cache_only=False)


def _open_cached(model: HubName, reason: Exception) -> _Repository:
    """Opens the cached files of a model that the hub has not listed for this reason."""
    hub = _package(model)
    with contextlib.suppress(hub.errors.LocalEntryNotFoundError):
        # Without the patterns, this fails unless all files of the repository are cached.
        snapshot = hub.snapshot_download(
            model.name, revision=model.revision, local_files_only=True, allow_patterns=[]
        )
        folder = Path(snapshot)
        files = [x.relative_to(folder).as_posix() for x in folder.rglob("*") if x.is_file()]
        if set(files) - {CONFIG}:
            return _Repository(model, folder, files, is_cache_only=True)
    raise _refusal(model, CONFIG, reason) from None


def _download(model: HubName, file: str, revision: str | None) -> Path:
    hub = _package(model)
    try:
        return Path(hub.hf_hub_download(model.name, file, revision=revision))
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
            hint = "; load it with its library and save it again" if file == ONE_FILE else ""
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
