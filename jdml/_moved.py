"""The old import paths and the old names that released programs use."""

import functools
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import signal
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType
from typing import Any

# Paths below ``jdml``. A module that was divided has its parts as a tuple.
MOVED: dict[str, str | tuple[str, ...]] = {
    "checkpoint": "cli.checkpoint",
    "choose.__main__": "cli.choose",
    "communicate.pace.arrivals": "communicate.arrivals",
    "estimators.logistic": "estimators.classification",  # pickles name these two
    "estimators.svm": "estimators.classification",
    "generate": ("cli.generate", "recipes.export.load"),
    "launch": ("cli.launch", "runtime.launcher"),
    "models.pretrained.reading": "models.pretrained.from_hf_config",
    "options": "recipes.options",
    "partition.sources.tokens": "partition.tokens",
    "plan.__main__": "cli.plan",
    "plan.any_loss": "plan.traced.case",
    "plan.planner": "plan.search.planner",
    "recipes.byte_tokenizer": "recipes.export.byte_tokenizer",
    "sharding.hosts": ("runtime.hosts", "sharding.host_arrays"),
    "train.between": "train.running.settings",
    "train.checkpoint": "train.saving.checkpointer",
    "train.loop": "train.running.loop",
    "train.recovery": "train.running.recovery",
    "train.report": "train.monitor.report",
    "train.runs": "train.running.runs",
    "train.settings": "train.running.settings",
    "train.trackers": "train.monitor.trackers",
    "trainer.verification": "trainer.debug.verification",
}
# Packages that have moved with all their modules.
MOVED_PACKAGES = {"train.data": "text", "train.estimators": "estimators"}
# Functions and classes, by the package whose modules have them: old name, new name.
RENAMED = {
    "communicate": {"per_worker": "mark_varying", "predict": "collective_cost"},
    "communicate.pace": {
        "RememberingTask": "StatefulTask",
        "Towards": "ProximalTerm",
        "elastic_centre": "elastic_center",
        "optimise": "apply_optimizer",
    },
    "partition": {"visits": "block_order"},
    "partition.pipeline": {"Block": "LayerKind"},
    "recipes.layout": {"Layout": "DeviceLayout"},
    "sharding": {"WholeMove": "FullGather", "Without": "AxesExcept", "whole_moves": "full_gathers"},
    "train": {"Between": "StepHook", "Turn": "HookResult"},
}
# Names that a module has lost, and that it still imports under another name.
ALIASES = {"communicate.collectives.checks": {"Content": "Compression"}}
# Members, by their class.
RENAMED_MEMBERS = {
    "communicate.codecs.base.Codec": {"leaves_out": "is_sparse", "whole": "padded_length"},
    "communicate.wire.Wire": {"settled": "new_params"},
    "recipes.layout.layout.DeviceLayout": {
        "open_divisions": "memory_policies",
        "with_division": "with_memory_policy",
        "division": "memory_policy",
        "room": "memory_budget",
    },
    "recipes.layout.training.Training": {"made": "step_fns"},
    "train.saving.checkpointer.Checkpointer": {"about": "metadata"},
    "train.step.compiled.TrainStep": {"more": "extra_args", "whole": "with_frozen"},
}
_COMMANDS = ("jdml.checkpoint", "jdml.choose", "jdml.generate", "jdml.launch", "jdml.plan")


def _targets(old: str) -> list[str]:
    """The modules that hold the names of the module ``old``; none if it has not moved."""
    if not old.startswith("jdml."):
        return []
    path = old.removeprefix("jdml.")
    found = MOVED.get(path, ())
    for before, now in MOVED_PACKAGES.items():
        if f"{path}.".startswith(f"{before}."):
            inside = now + path.removeprefix(before)
            found = MOVED.get(inside, inside)
    return [f"jdml.{name}" for name in ([found] if isinstance(found, str) else found)]


def _module(old: str) -> ModuleType:
    """The moved module itself, or a module with the names of its parts."""
    first, *others = map(importlib.import_module, _targets(old))
    if not others:
        return first
    joined = ModuleType(old, first.__doc__)
    joined.__file__ = first.__file__
    for part in (*others, first):
        vars(joined).update({k: v for k, v in vars(part).items() if not k.startswith("__")})
    return joined


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Serves ``import`` and ``python -m`` for the old paths."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        targets = _targets(fullname)
        if not targets or (spec := _spec(targets[0])) is None:
            return None
        return importlib.machinery.ModuleSpec(fullname, self, origin=spec.origin)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = _module(module.__name__)

    def get_code(self, fullname: str) -> CodeType:
        spec = _spec(_targets(fullname)[0])
        return spec.loader.get_code(spec.name)


def _spec(name: str) -> Any:
    return importlib.util.find_spec(name)


def install() -> None:
    """Makes the old paths importable."""
    sys.meta_path.insert(0, _Finder())
    # ``python -m jdml.plan`` imports JAX before any code of the command runs. As under ``jdml``,
    # Ctrl-C then prints no traceback. No other program's handler is changed.
    if sys.argv[:1] == ["-m"] and sys.orig_argv[-len(sys.argv) :][0] in _COMMANDS:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def attach(package: str) -> None:
    """Gives an imported package its old names, and the old modules as its attributes.

    The package's ``__all__`` lists what the reference shows; its other exports are appended, so
    that ``import *`` still gives them.
    """
    for old in (f"jdml.{name}" for name in MOVED):
        parent, _, name = old.rpartition(".")
        if parent == package and all(target in sys.modules for target in _targets(old)):
            sys.modules[old] = _module(old)
            vars(sys.modules[package]).setdefault(name, sys.modules[old])
    short = package.removeprefix("jdml.")
    if any(old.rpartition(".")[0] == short for old in MOVED_PACKAGES):
        vars(sys.modules[package])["__getattr__"] = functools.partial(_moved_package, package)
    for path in [path for path in sys.modules.copy() if f"{path}.".startswith(f"{package}.")]:
        names = vars(sys.modules[path])
        names.update(
            {old: names[new] for old, new in RENAMED.get(short, {}).items() if new in names}
        )
    for module, aliases in ALIASES.items():
        if module.startswith(f"{short}."):
            names = vars(importlib.import_module(f"jdml.{module}"))
            names.update({old: names[new] for old, new in aliases.items()})
    for path, members in RENAMED_MEMBERS.items():
        module, _, name = path.rpartition(".")
        if module.startswith(f"{short}."):
            _add_old_members(getattr(importlib.import_module(f"jdml.{module}"), name), members)
    exports = vars(sys.modules[package])
    exports.setdefault("__all__", [])
    exports["__all__"] += [
        name
        for name, thing in exports.items()
        if not (name.startswith("_") or name in exports["__all__"])
        and (not isinstance(thing, ModuleType) or hasattr(thing, "__all__"))
    ]


def _moved_package(parent: str, name: str) -> ModuleType:
    """Imports a package when it is first used as an attribute of its old parent."""
    old = f"{parent}.{name}"
    if old.removeprefix("jdml.") not in MOVED_PACKAGES:
        raise AttributeError(f"module {parent!r} has no attribute {name!r}")
    return importlib.import_module(old)


def _add_old_members(base: Any, members: dict[str, str]) -> None:
    """Gives members both names, also in a subclass that overrides either of them."""

    def pair(kind: Any) -> None:
        for old, new in members.items():
            for has, lacks in ((old, new), (new, old)):
                if has in vars(kind) and lacks not in vars(kind):
                    setattr(kind, lacks, vars(kind)[has])
        for subclass in kind.__subclasses__():
            pair(subclass)

    pair(base)
    base.__init_subclass__ = classmethod(pair)
    for old, new in members.items():
        if new in getattr(base, "__dataclass_fields__", ()):
            _add_old_field(base, old, new)


def _add_old_field(kind: Any, old: str, new: str) -> None:
    construct = kind.__init__

    @functools.wraps(construct)
    def with_either_name(self: Any, *args: Any, **fields: Any) -> None:
        if old in fields:  # ``dataclasses.replace`` passes the new name too
            fields[new] = fields.pop(old)
        construct(self, *args, **fields)

    kind.__init__ = with_either_name
    setattr(kind, old, property(lambda self: getattr(self, new)))
