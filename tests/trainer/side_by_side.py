"""Makes each public call of a ``Trainer``, and the same in a plain Optax loop on one device."""

import contextlib
import dataclasses
import errno
import itertools
import signal
from typing import Any, NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console
from safetensors.numpy import load_file

import jdml
from jdml.sharding import to_host
from jdml.train import Checkpointer, TrainStep
from jdml.train.running.settings import HookResult
from jdml.train.saving.writing import CheckpointWriter

_random = np.random.default_rng(0)
FIRST = list(_random.normal(0, 0.3, (4, 4, 4)).astype(np.float32))
*EPOCH, OWN = _random.normal(size=(4, 8, 2, 4)).astype(np.float32)  # rows of input and target
OPTIMIZER = optax.sgd(optax.linear_schedule(0.05, 0.01, 20), momentum=0.5)

FAULTS = {
    None: None,
    "signal": None,
    "loader": KeyError,
    "hook": KeyError,
    "interrupt": KeyboardInterrupt,
    "disk": OSError,
}
"""What can end a call of ``fit``, and the exception that it then raises."""


def apply(layers, batch):
    x = batch[:, 0]
    for w in layers:
        x += jnp.tanh(x @ w)
    return x


def loss_fn(layers, batch):
    return jnp.mean((apply(layers, batch) - batch[:, 1]) ** 2)


@jax.jit
def plain_step(layers, opt_state, batch):
    updates, opt_state = OPTIMIZER.update(jax.grad(loss_fn)(layers, batch), opt_state)
    return optax.apply_updates(layers, updates), opt_state


class Plain(NamedTuple):
    """The plain loop's state; ``used`` counts the loader's batches."""

    layers: Any
    opt_state: Any
    number: int = 0
    used: int = 0

    @classmethod
    def new(cls, layers, number=0, used=0):
        momentum, schedule = OPTIMIZER.init(layers)
        return cls(layers, (momentum, schedule._replace(count=jnp.int32(number))), number, used)

    def after(self, own=None):
        batch = Loader.batch(self.used) if own is None else own
        new = plain_step(self.layers, self.opt_state, batch)
        return Plain(*new, self.number + 1, self.used + (own is None))

    def equals(self, other):
        return all(map(np.array_equal, jax.tree.leaves(self[:3]), jax.tree.leaves(other[:3])))


@dataclasses.dataclass
class Loader:
    """Has no state, gives other batches in each epoch, and fills one buffer again and again."""

    fails_at: int | None = None
    epoch: int = 0

    @staticmethod
    def batch(used):
        return EPOCH[used % len(EPOCH)] * np.float32(0.9 ** (used // len(EPOCH)))

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        buffer = np.empty_like(OWN)
        for used in range(self.epoch * len(EPOCH), (self.epoch + 1) * len(EPOCH)):
            if used == self.fails_at:
                raise KeyError("the loader")
            buffer[:] = self.batch(used)
            yield buffer


@dataclasses.dataclass
class Folder:
    """What a run's folder should hold."""

    saved: list[Plain] = dataclasses.field(default_factory=list)
    keep: int = 2
    num_foreign: int = 0

    def add(self, state, keep=None, is_other_run=False):
        if not self.saved or state.number > self.saved[-1].number:
            self.keep = keep or self.keep
            self.num_foreign = len(self.saved) if is_other_run else self.num_foreign
            own = [*self.saved[self.num_foreign :], state]
            self.saved = self.saved[: self.num_foreign] + own[-self.keep :]


def raising(error):
    return pytest.raises(error) if error else contextlib.nullcontext()


def full_disk():
    return mock.patch.object(
        CheckpointWriter, "start_saving", side_effect=OSError(errno.ENOSPC, "full")
    )


class SideBySide:
    """``check`` compares the two after any of the other methods."""

    def __init__(self, root, optimizer=OPTIMIZER, **options):
        self.root, self.optimizer, self.options = root, optimizer, options
        self.folders = {"a": Folder(), "b": Folder()}
        self.new_names = map("best-{}".format, itertools.count())
        self.handed_out = []
        self.restart()

    def restart(self, kind="numpy"):
        """A new process runs the script again."""
        model = {"numpy": FIRST, "jax": list(map(jnp.array, FIRST)), "function": lambda: FIRST}
        self.trainer = jdml.Trainer(
            model[kind], loss_fn, self.optimizer, OWN, console=Console(quiet=True), **self.options
        )
        self.handed_out.append((model["jax"], FIRST))
        self.replace(Plain.new(FIRST), is_saved=False)

    def replace(self, state, is_saved):
        self.plain = state
        # The checkpoints that it was trained from; those of them that no later fit has left behind.
        self.ancestors = self.of_run = [state] if is_saved else []
        self.begun_in = None

    def step(self):
        self.trainer.step(OWN)
        self.plain = self.plain.after(OWN)

    def refused_step(self):
        with pytest.raises((TypeError, ValueError)):
            self.trainer.step(OWN[..., :3])

    def interrupted_step(self, is_donated):
        """Ctrl-C comes just before the step's program takes the state, or just after."""
        call = TrainStep.on_global_batch

        def interrupted(step, state, batch):
            result = call(step, state, batch) if is_donated else None
            signal.raise_signal(signal.SIGINT)
            return result

        before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may ignore it
        with (
            mock.patch.object(TrainStep, "on_global_batch", interrupted),
            raising(KeyboardInterrupt),
        ):
            self.trainer.step(OWN)
        assert signal.signal(signal.SIGINT, before) is signal.default_int_handler
        self.plain = self.plain.after(OWN) if is_donated else self.plain

    def save(self, name, is_full=False):
        folder = self.folders[name]
        if any(map(self.plain.equals, folder.saved)):
            error = None
        elif folder.saved and folder.saved[-1].number >= self.plain.number:
            error = ValueError
        else:
            error = OSError if is_full else None
        with full_disk() if is_full else contextlib.nullcontext(), raising(error):
            self.trainer.save(self.root / name)
        if not error:
            is_other_run = folder.saved and not any(map(folder.saved[-1].equals, self.ancestors))
            folder.add(self.plain, is_other_run=is_other_run)
            self.ancestors = [*self.ancestors, self.plain]
            self.of_run = [*self.of_run, self.plain]

    def restore(self, name, is_unreadable=False):
        saved = self.folders[name].saved
        error = FileNotFoundError if not saved else MemoryError if is_unreadable else None
        failing = mock.patch("jdml.train.saving.orbax.read_arrays", side_effect=MemoryError)
        with failing if is_unreadable else contextlib.nullcontext(), raising(error):
            self.trainer.restore(self.root / name)
        if not error:
            self.replace(saved[-1], is_saved=True)

    def load(self, name, is_unreadable=False):
        """Loads all layers but the first."""
        saved = self.folders[name].saved
        error = FileNotFoundError if not saved else MemoryError if is_unreadable else None
        failing = mock.patch("jdml.train.saving.orbax.read_arrays", side_effect=MemoryError)
        with failing if is_unreadable else contextlib.nullcontext(), raising(error):
            self.trainer.load(self.root / name, skip="0")
        if not error:
            self.replace(Plain.new([self.plain.layers[0], *saved[-1].layers[1:]]), is_saved=False)

    def fit(self, name, count, fault=None, keep=None):
        """Trains for ``count`` steps, after which the run ends or the fault comes."""
        folder = self.folders[name]
        if folder.saved:
            goes_on = any(map(folder.saved[-1].equals, self.of_run))
            states = [self.plain if goes_on else folder.saved[-1]]
        else:
            goes_on = self.begun_in == name
            states = [self.plain if goes_on else Plain.new(self.plain.layers)]
        for _ in range(count):
            states.append(states[-1].after())
        first, last = states[0], states[-1]

        def hook(state, number, metrics, stopping):
            self.assert_has(states[number - first.number])
            if number == last.number:
                if fault == "signal":
                    signal.raise_signal(signal.SIGINT)
                elif fault == "disk":
                    stack.enter_context(full_disk())
                else:
                    raise FAULTS[fault]("the hook")
            return HookResult(state, number)

        options = {"keep": keep} if keep else {}
        options |= {} if fault in (None, "loader") else {"between": hook}
        loader = Loader(fails_at=last.used if fault == "loader" else None)
        num_steps = last.number + (fault not in (None, "disk"))
        with contextlib.ExitStack() as stack, raising(FAULTS[fault]):
            result = self.trainer.fit(loader, self.root / name, num_steps, **options)
            assert (result.finished, result.step) == (fault is None, last.number)
            self.handed_out.append((result.params, last.layers))
        if goes_on:
            folder.add(first, keep)
        earlier = (self.ancestors if goes_on else []) + folder.saved[-1:]
        if fault not in ("interrupt", "disk"):
            folder.add(last, keep)
        self.plain, self.of_run, self.begun_in = last, folder.saved[-1:], name
        self.ancestors = earlier + self.of_run

    def fit_without_a_batch(self):
        with pytest.raises(KeyError):
            self.trainer.fit(Loader(fails_at=0), self.root / next(self.new_names), 3)

    def fit_for_the_best(self, best):
        """A new run of three steps, whose validation favors the model of step ``best``."""
        state, folder = Plain.new(self.plain.layers), self.root / next(self.new_names)
        for _ in range(best):
            state = state.after()
        held_out = np.stack([OWN[:, 0], apply(state.layers, OWN)], axis=1)
        self.trainer.fit(Loader(), folder, 3, validation=held_out, best="val_loss")
        self.trainer.save(folder)
        self.replace(state if best == 3 else Plain.new(state.layers, best, state.used), best == 3)

    def read(self):
        trainer, layers = self.trainer, self.plain.layers
        assert trainer.evaluate(OWN)["loss"] == pytest.approx(float(loss_fn(layers, OWN)), rel=1e-5)
        assert_close(trainer.predict(OWN, apply), apply(layers, OWN))
        exported = load_file(trainer.export(self.root / "export"))
        assert_close([exported[name] for name in sorted(exported)], layers)
        self.handed_out.append((trainer.model, layers))

    def inspect(self):
        assert self.trainer.verify(OWN)
        assert self.trainer.explain().lines
        assert self.trainer.lower().as_text()

    def check(self):
        self.assert_has(self.plain)
        for name, folder in self.folders.items():
            found = Checkpointer(self.root / name / "checkpoints", read_only=True).steps()
            assert found == [state.number for state in folder.saved]
        for weights, expected in self.handed_out[-3:]:
            assert_close(weights, expected)

    def assert_has(self, state):
        assert self.trainer.step_number == state.number
        assert_close(self.trainer.model, state.layers)


def assert_close(found, expected):
    # Sums in another order differ by 1e-7 in each step; a step moves the weights by 1e-2.
    np.testing.assert_allclose(to_host(found), expected, atol=2e-5)


SAMPLE = [
    ("fit", "a", 2, "loader", 3),
    ("interrupted_step", True),
    ("save", "b"),
    ("fit", "a", 2, "hook"),
    ("fit_without_a_batch",),
    ("fit", "a", 1, "disk"),
    ("restore", "b", True),
    ("fit", "a", 1),
    ("step",),
    ("fit_for_the_best", 2),
    ("read",),
    ("save", "b"),
    ("step",),
    ("fit", "b", 2, "interrupt"),
    ("save", "b"),
    ("load", "a", True),
    ("load", "a"),
    ("step",),
    ("restart", "jax"),
    ("fit", "b", 1),
]


def follow(pair, calls):
    for method, *arguments in calls:
        getattr(pair, method)(*arguments)
        pair.check()
