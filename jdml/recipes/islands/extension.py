"""Runs ``jdml train`` or ``jdml finetune`` as one island of a shared job.

Islands are independent machines or clusters that train one model by exchanging updates through a
shared folder or bucket (the store). The first island creates the job and sets its length. Later
islands adopt the job's options and are checked for compatibility. ``StoredJob`` describes the
shared job, while ``Job`` is this island's local run.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import jax

from jdml import islands
from jdml.aggregate.outer_settings import sparse_rate
from jdml.islands.encoding.layout import FlatVectorMap, usual_part_bytes
from jdml.islands.encoding.rules import Rule
from jdml.islands.inspection import costs
from jdml.islands.island import Clock
from jdml.islands.job import FORMAT, find_job
from jdml.islands.protocol.joining import retry
from jdml.islands.store import open_store
from jdml.islands.store.encryption import with_key
from jdml.islands.store.link import measure_link
from jdml.islands.training.run import order_of
from jdml.islands.training.start import add_files, check_may_join
from jdml.islands.training.weights import describe_leaves
from jdml.migrations.run_options import has_seed_per_island
from jdml.models import TransformerConfig
from jdml.recipes.islands.info import job_info
from jdml.recipes.islands.options import LOCKSTEP_EVERY, IslandOptions
from jdml.recipes.islands.shared import as_bytes, options_of_job, shared_settings
from jdml.recipes.job.job import Extension, Fit, Job
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout.training import DecoderProgram
from jdml.recipes.privacy.extension import PrivacyExtension
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import newest_record
from jdml.runtime.messages import run_on_rank0
from jdml.train import RunResult
from jdml.train.privacy.ledger import read_ledger
from jdml.weight_files.folder import TEMPLATE

PROBE_TIMEOUT = 10.0
"""Timeout in seconds for optional store requests: dry runs and bandwidth measurements."""


class OvertakenError(ValueError):
    """Another island has created the job since this one found the store empty."""


def retry_on_create_race(command: Callable[[], None]) -> None:
    """Runs ``command``, and retries once if another island created the job in the meantime."""
    with contextlib.suppress(OvertakenError):
        return command()
    return command()


class StoredJob(NamedTuple):
    """The job that an island joins: its ``run.json``, its length, its progress and its files."""

    spec: dict[str, Any]
    num_steps: int
    step: int
    files: Mapping[str, str] = MappingProxyType({})


class IslandExtension(Extension):
    """Makes a run an island of the job in ``--islands.store``.

    The public methods are the hooks of ``Extension``, which are called in the order given here.

    Attributes:
      stored: The job that the run joins; None if the store was empty.
      pooled: The steps per epoch and the minimum steps per island, for a new job whose length is
        derived from this island's data. Islands with the same data share the job's steps.
    """

    allows_selection = False  # all islands must end with one model
    divides_data = True

    def __init__(
        self, given: JobOptions, privacy: PrivacyExtension | None, log: Callable[[str], object]
    ) -> None:
        self._options, self._privacy = given, privacy
        self._notes: list[str] = []  # messages from `length`, which `adapt` adds to the job
        self._log = lambda line: log(f"island {given.islands.name}: {line}")
        self.stored = job_in_store(given, log)
        self.pooled: dict[str, float] | None = None
        self._requires_privacy = given.islands.require_privacy or bool(
            self.stored and self.stored.spec["shared"].get("require_privacy")
        )
        if self._requires_privacy and privacy is None:
            raise ValueError(
                f"The job in {given.islands.store} has --islands.require-privacy; give "
                "--privacy.epsilon, such as 8."
            )

    def complete_options[OptionsT: JobOptions](self, given: OptionsT) -> OptionsT:
        if self.stored is None:
            return given
        options, words = options_of_job(given, self.stored.spec)
        # This line comes first, because a path of the first island may not exist on this machine.
        if words:
            self._log(f"takes these options from the job: {' '.join(words)}")
        if options.fine_tuning and TEMPLATE in self.stored.files:
            self.chat_template = self.stored.files[TEMPLATE]
        self._options = options
        return options

    def choose_first(self, resolver: ConfigResolver[Any], model_config: TransformerConfig) -> None:
        if self.stored is not None:
            resolver.length_follows_data = "pooled" in self.stored.spec
            if resolver.options.steps != self.stored.num_steps:
                resolver.reopen("steps")  # another island has extended the job
        _choose_shared(resolver, self.stored)

    def length(
        self,
        resolver: ConfigResolver[Any],
        num_steps: int,
        steps_per_epoch: Callable[[], float],
        fewest: float,
    ) -> int:
        """Returns the job's number of steps, given this island's proposal ``num_steps``.

        A new job takes the proposal, and may set ``pooled``. For a stored job, ``--epochs`` can
        extend the job but never shortens it. In a pooled job it counts epochs of the creator's
        data. Any other job keeps its length until it has finished.
        """
        options, epochs = self._options, self._options.epochs
        stored = self.stored
        notes = self._notes
        if stored is None:
            if self._privacy is None and (epochs or "steps" in resolver.reasons):
                fewest = 1 if epochs else math.ceil(fewest)
                self.pooled = {"steps_per_epoch": steps_per_epoch(), "fewest": fewest}
                notes.append(
                    f"Islands with the same data share these steps{_describe_minimum(fewest)}."
                )
            return num_steps
        pooled, creator = stored.spec.get("pooled"), stored.spec["creator"]
        if epochs:
            proposed = num_steps
            # With more documents than the creator, the same command would exceed its budget.
            may_extend = self._privacy is None or creator == options.islands.name
            if pooled:
                num_steps = math.ceil(round(epochs * pooled["steps_per_epoch"], 6))
            elif stored.step < stored.num_steps or not may_extend:
                num_steps = stored.num_steps
            num_steps = max(num_steps, stored.num_steps)
            if num_steps != proposed:
                notes.append(
                    f"--epochs {epochs:g} would be {proposed:,} steps here, but the job that "
                    f"{creator} created has {num_steps:,}."
                )
        if pooled:
            notes.append(
                f"The job counts steps of {pooled['tokens']:,} tokens. Islands with the data of "
                f"{creator} share them{_describe_minimum(pooled['fewest'])}."
            )
        return num_steps

    def adapt[OptionsT: JobOptions](self, job: Job[OptionsT]) -> Job[OptionsT]:
        island_options = dataclasses.replace(
            job.options.islands, require_privacy=self._requires_privacy
        )
        self._options = options = dataclasses.replace(job.options, islands=island_options)
        self._check_store(job.folder)
        job = dataclasses.replace(
            job,
            options=options,
            notes=[*job.notes, *self._notes],
            owns_length=not self.stored,
            takes_every_step=False,
        )
        spec = self.stored.spec if self.stored else {}
        if has_seed_per_island(spec):
            job = dataclasses.replace(job, seed=job.options.islands.seed(job.seed))
        # An island without conversations saves its model with the chat template of the others.
        if self.stored and options.fine_tuning and not job.files:
            job = dataclasses.replace(job, files=self.stored.files)
        if "pooled" in spec:  # the steps are shared, so the island prints its passes later
            job = dataclasses.replace(job, passes=())
        return job

    def _check_store(self, folder: Path) -> None:
        """Raises ``ValueError`` if the run in ``folder`` belongs to another job or island, or none.

        This runs before a job is created in the store.
        """
        record, given = newest_record(folder), self._options.islands
        if not record or (self.stored is None and self._options.dry_run):
            return
        if (saved_island := (record["config"] or {}).get("island")) is None:
            what = "a run without islands"
        elif self.stored is None or self.stored.spec["id"] != saved_island["job"]:
            what = f"an island of a job that is not in {given.store}"
        elif saved_island["name"] != given.name:
            what = f"the island {saved_island['name']}"
        else:
            return
        raise ValueError(
            f"{folder} holds {what}; give the options it was started with, or another --out."
        )

    def check(self, job: Job[Any]) -> None:
        if self.stored is None:
            return
        island = job.options.islands.island()
        if self.stored.files and as_bytes(job.files) != as_bytes(self.stored.files):
            raise ValueError(
                f"The job in {island.store} has another chat template or other stop tokens; leave "
                "out --template to take the job's, and give its --model."
            )
        shared = shared_settings(job, self.stored.spec)
        shared |= {"require_privacy": True} if self._requires_privacy else {}
        order = None if self._privacy else order_of(job.batches())
        privacy = {"earlier": read_ledger(job.folder).starts} if self._privacy else None
        corpus = order.corpus if order else None
        run_on_rank0(
            lambda: check_may_join(island, shared, job.num_steps, corpus, privacy, self._log)
        )

    def costs(self, program: DecoderProgram) -> list[str]:
        if jax.process_index() != 0:
            return []
        leaves = describe_leaves(program.trained)
        return island_costs(self._options.islands, self.stored, leaves)

    def wrap(self, fit: Fit, job: Job[Any]) -> Fit:
        stored, island = self.stored, job.options.islands.island()
        shared = shared_settings(job, stored.spec if stored else None)
        info = job_info(job, shared, self.pooled)
        codec = f" --islands.codec {island.rule.codec}" if island.rule.codec else ""
        job.console.print(
            f"Between the islands: --islands.rule {job.options.islands.rule} --islands.every "
            f"{island.every}{codec}. --method, --every and --codec apply only between this "
            "island's own workers."
        )

        def train(on_start: Callable[[], None], **options: Any) -> RunResult:
            has_joined = False

            def on_joining() -> None:
                nonlocal has_joined
                has_joined = True
                if stored and job.files and not stored.files:
                    run_on_rank0(lambda: add_files(island, as_bytes(job.files), self._log))
                on_start()

            try:
                return fit(**options, island=island, job_info=info, on_start=on_joining)
            except ValueError as error:
                if has_joined or not self._is_overtaken():
                    raise
                job.console.print(
                    "Another island has just created the job; this island is planning its run "
                    "again."
                )
                raise OvertakenError(str(error)) from None

        return train

    def _is_overtaken(self) -> bool:
        """Whether another island has created the job since the run was planned."""
        try:
            job = None if self.stored else job_in_store(self._options, lambda line: None)
        except OSError, ValueError:
            return False
        return job is not None and job.spec["creator"] != self._options.islands.name


def island_costs(
    options: IslandOptions, stored: StoredJob | None, leaves: list[list[Any]]
) -> list[str]:
    """Measures the link to the store, and returns messages on the job's estimated costs."""
    island, link, notes = options.island(), None, []
    layout = FlatVectorMap([tuple(shape) for _, shape, _ in leaves], island.rule)
    try:
        link = measure_link(island.store, layout.num_bytes(island.rule.format), PROBE_TIMEOUT)
    except OSError as error:
        notes.append(f"The link to the store was not measured: {error}")
    new_job_spec = {
        "format": FORMAT,
        "part_bytes": usual_part_bytes(layout, link),
        "even_parts": True,
    }
    local_spec = {
        "leaves": leaves,
        "rule": dataclasses.asdict(island.rule),
        "keep_all": island.keep_all,
    }
    job = islands.Job(
        open_store(island.store), {**(stored.spec if stored else new_job_spec), **local_spec}
    )
    counts = sorted({2, 4, 16, max(island.min, 2)})
    return [*costs.cost_lines(job, counts, link, island.anchor_every), *notes]


def job_in_store(options: JobOptions, log: Callable[[str], object]) -> StoredJob | None:
    """Returns the job in ``--islands.store``, or None. Only previews tolerate a failing store.

    Raises:
      ValueError: the key is wrong, or a later version of jdml has written the store.
      OSError: the store cannot be used, or has failed for ``--islands.patience`` seconds.
    """
    island = options.islands.island()
    is_preview = options.is_preview

    def read_job() -> StoredJob | None:
        store = open_store(island.store)
        if is_preview:
            store.timeout = PROBE_TIMEOUT
        job = find_job(with_key(store, island.key))
        if job is None:
            return None
        # A pre-training job's files are a full tokenizer, which its options already identify.
        names = job.file_names() if options.fine_tuning else []
        files = {name: job.file(name).decode() for name in names}
        return StoredJob(job.spec, job.num_steps, job.newest_record().step, files)

    def read_or_retry() -> StoredJob | None:
        if not is_preview:
            return retry(read_job, island, Clock(), lambda x: log(f"island {island.name}: {x}"))
        try:
            return read_job()
        except OSError as error:
            log(f"The store cannot be read, so these figures are for a new job: {error}")
            return None

    fields = run_on_rank0(read_or_retry)
    # Other processes receive the tuple as a JSON list.
    return fields and StoredJob(*fields)


def _choose_shared[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], job: StoredJob | None
) -> None:
    """Sets the options that all islands share, from the stored job or to a new job's defaults."""
    given = resolver.options.islands
    if job is not None:
        schedule = job.spec["shared"].get("schedule")
        # A custom script may have stored any value here.
        schedule = schedule if isinstance(schedule, dict) else {}
        values = {f"schedule.{x}": schedule[x] for x in ("peak", "warmup_steps") if x in schedule}
        # --islands.delay conflicts with "auto", which is reported when the island joins.
        if given.delay is None or job.spec["every"] != "auto":
            values["islands.every"] = job.spec["every"]
        values |= {
            f"islands.{k}": x for k, x in _rule_to_options(given, Rule(**job.spec["rule"])).items()
        }
        resolver.keep({"steps": job.num_steps, **values}, "as in the job that this island joins")
    if given.delay is not None:
        resolver.choose("islands.every", LOCKSTEP_EVERY, "--islands.delay needs a number of steps")
    resolver.choose("islands.every", "auto", "rounds as short as the links allow")
    if given.rule_name == "local":
        resolver.choose("islands.rule", "local", "for --islands.outer-rate")
    if resolver.options.optimizer == "sgd":
        resolver.choose("islands.rule", "local", "SGD may diverge at a higher outer rate")
    if given.rule == "sparse":
        rate = sparse_rate(resolver.options.fine_tuning)
        resolver.choose("islands.outer_rate", rate, "as for --method sparse")
    resolver.choose("islands.rule", "auto", "outer rate and momentum follow the number of islands")


def _rule_to_options(given: IslandOptions, rule: Rule) -> dict[str, Any]:
    """Converts the job's outer update rule to ``--islands.*`` values.

    Returns an empty dict if the given options select a different rule. Joining then raises an
    error.
    """
    # `names` lists the values of --islands.rule that can express the rule, preferred first.
    values: dict[str, Any]
    if rule.kind == "sparse":
        names, values = ["sparse"], {"density": rule.density, "outer_rate": rule.rate}
    else:
        values = {"codec": rule.codec, "outer_rate": rule.rate, "outer_momentum": rule.momentum}
        names = ["diloco"]
        if rule.rate is None and rule.momentum is None:
            names.insert(0, "auto")
        elif rule.momentum == 0:
            names.insert(0, "local")
    name = names[0] if given.rule == "auto" else given.rule
    if name == "local":
        values.pop("outer_momentum", None)
    if name not in names or (name == "sparse" and given.codec):
        return {}
    return {"rule": name, **values}


def _describe_minimum(fewest: float) -> str:
    return f", but each takes at least about {fewest}" if fewest > 1 else ""
