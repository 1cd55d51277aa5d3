"""Downloads models by name from a hub: huggingface.co, or the address in ``HF_ENDPOINT``.

The package ``huggingface_hub`` stores files in a cache that all processes of a host share. One
process downloads a file, and the others wait for it. All processes of a job use one commit of a
model, but none waits for another host, so a single process may load a tokenizer.
"""

import functools
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

from jdml._checks import abridged
from jdml.runtime.extras import import_optional
from jdml.runtime.messages import first_proposal
from jdml.runtime.printable import printable
from jdml.runtime.storage import as_epath
from jdml.weight_files.folder import (
    CHAT_FILES,
    CONFIG,
    INDEX,
    LIBRARY_STEMS,
    NAMED_TEMPLATES,
    ONE_FILE,
    PIPELINE,
    PYTORCH_SUFFIXES,
    choose_entry_file,
    list_entry_files,
    parse_weights_name,
    read_weight_map,
)
from jdml.weight_files.small_files import PROCESSING_FILES, read_small_file, select_small_files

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

    @property
    def commit(self) -> str:
        return self.folder.name

    def download(self, file: str) -> Path:
        """Downloads a file unless it is in the cache, and returns its path."""
        return _download(self.model, file, self.commit)

    def download_weights(self, entry: str) -> Path:
        """Downloads an entry file, and its shards if it is an index."""
        file = self.download(entry)
        if file.suffix == ".json":
            for shard in sorted(set(read_weight_map(file).values())):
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
    if found is None or found[1].endswith(".gguf") or as_epath(path).exists():
        return None
    return HubName(found[1], found[3]), found[2].removeprefix("/")


def local_path(path: Any, *, weights: bool = False) -> Any:
    """The local path of a decoder's files; downloads them if ``path`` is a name on the hub.

    Args:
      path: a folder or file, or ``owner/name``.
      weights: whether to download the weights as well, and not only the small files.

    Raises:
      ValueError: the path is local and missing, or the hub lacks this model or denies access; or
        this process has used another commit than the others, before they were connected.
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
    repository = _open_checked(model)
    repository.download(CONFIG)
    wanted = (INDEX, *(PROCESSING_FILES if weights else CHAT_FILES))
    for file in repository.files:
        if file in wanted or (file.startswith(f"{NAMED_TEMPLATES}/") and file.endswith(".jinja")):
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
    repository = _open_checked(model)
    entry = path if parse_weights_name(path) else _choose_weights(repository, path)
    name = entry.rpartition("/")[2]
    prefix = entry.removesuffix(name)
    meaning = parse_weights_name(name)
    assert meaning is not None

    def read(name: str) -> bytes:
        return read_small_file(repository.download(prefix + name))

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


def _open_checked(model: HubName) -> _Repository:
    """Opens the job's commit; raises if this process had opened another before it was connected."""
    repository = _open_repository(model)
    if (commit := _agree_on_commit(repository)) != repository.commit:
        raise ValueError(
            f"{model.name}: this process read the commit {repository.commit} before it joined the "
            f"others, which use {commit}; call jdml.initialize() first, or give {model.name}@COMMIT"
        )
    return repository


@functools.cache  # weights and tokenizer must come from the same commit
def _open_repository(model: HubName) -> _Repository:
    """Opens the commit that the first process of the job has found."""
    found = _list_files(model, model.revision or "main")
    commit = _agree_on_commit(found)
    return found if commit == found.commit else _list_files(model, commit)


def _agree_on_commit(found: _Repository) -> str:
    name, revision = found.model
    return first_proposal(f"hub/{name}@{revision or 'main'}", found.commit)


def _list_files(model: HubName, revision: str) -> _Repository:
    """Lists a revision's files; if the hub does not answer, those in the cache."""
    hub = _package(model)
    cached = _list_cached_files(model, revision)
    # The listings of HfApi and snapshot_download lack the retries or the time limit of a download.
    url = f"{hub.constants.ENDPOINT}/api/models/{model.name}/revision/{quote(revision, safe='')}"
    options = {
        "headers": hub.utils.build_hf_headers(),
        "timeout": hub.constants.HF_HUB_ETAG_TIMEOUT,
    }
    if cached:
        options["retry_on_exceptions"] = ()
    try:
        response = hub.utils.http_backoff("GET", url, **options)
        hub.utils.hf_raise_for_status(response)
        info = hub.ModelInfo(**response.json())
    except Exception as error:  # the type depends on the package's HTTP client
        if cached:
            return cached
        raise _refusal(model, "its list of files", error) from None
    files = [file.rfilename for file in info.siblings or ()]
    # A download by the revision's name records its commit in the cache, for use without the hub.
    first = min(
        files, key=lambda x: (x != CONFIG, not x.endswith((".json", ".md"))), default=CONFIG
    )
    snapshot = _download(model, first, revision).parents[first.count("/")]
    return _Repository(model, snapshot.with_name(info.sha), files, is_cache_only=False)


def _list_cached_files(model: HubName, revision: str) -> _Repository | None:
    hub = _package(model)
    try:
        # Without the patterns, this fails unless all files of the repository are cached.
        snapshot = hub.snapshot_download(
            model.name, revision=revision, local_files_only=True, allow_patterns=[]
        )
    except hub.errors.LocalEntryNotFoundError:
        return None
    folder = Path(snapshot)
    files = [x.relative_to(folder).as_posix() for x in folder.rglob("*") if x.is_file()]
    return _Repository(model, folder, files, is_cache_only=True) if set(files) - {CONFIG} else None


def _download(model: HubName, file: str, revision: str) -> Path:
    try:
        return Path(_package(model).hf_hub_download(model.name, file, revision=revision))
    except Exception as error:  # the type depends on the package's HTTP client
        raise _refusal(model, file, error) from None


def _refusal(model: HubName, what: str, error: Exception) -> Exception:
    """Quotes the package's error in one line: as ``ValueError`` if a retry cannot help."""
    hub = _package(model)
    status = getattr(getattr(error, "response", None), "status_code", None)
    is_final = isinstance(error, hub.errors.GatedRepoError) or status in (401, 404)
    reason = " ".join(str(error if is_final else error.__cause__ or error).split())
    host = urlsplit(hub.constants.ENDPOINT).netloc
    return (ValueError if is_final else ConnectionError)(
        f"{model.name}: there is no such folder here, and {host} did not return {what}: "
        f"{printable(reason) or type(error).__name__}"
    )


def _package(model: HubName) -> Any:
    purpose = f"{model.name}: there is no such folder here, and downloading a model"
    return import_optional("huggingface_hub", purpose, "pretrained")
