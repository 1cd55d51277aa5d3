"""Searches for shardings with which operations and their gradients give wrong numbers.

    python -m tests.one_device.sweep --kinds matmuls gathers --meshes 2x2x2 2x4 --seeds 0:200
    python -m tests.one_device.sweep --kinds conv pool chains --seeds 0:200
    python -m tests.one_device.sweep --kinds move-slice move-pad --shards 3 16 2x8 --seeds 0:200

The kinds of ``layouts.py`` shard any dims of one operation, on each of ``--meshes``. A wrong layout
prints as ``operation: operand | operand | result``, with the mesh axes on each dim. The kinds of
``chains.py`` shard layers of a convolutional model by rows, on meshes of their own. The kinds
of ``moves.py`` move the rows of small arrays, on each of ``--shards``; ``2x8`` is 8 shards and a
second axis. The kind ``programs`` runs ``conv_programs.py`` under ``jdml.jit``, always guarded.
Add a printed line to the test file of its kind when the guard covers it.

``--unguarded`` shows XLA's own faults. Some abort the compiler, so the cases run in a subprocess.
"""

import argparse
import functools
import math
import multiprocessing
import sys
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor

import jax

from tests.one_device.chains import ShardedChain, draw_chain
from tests.one_device.conv_programs import draw_program
from tests.one_device.layers import LAYERS
from tests.one_device.layouts import KINDS, draw_layout, mesh_of, wrong_layouts
from tests.one_device.move_programs import MoveProgram, draw_case
from tests.one_device.moves import MOVES

CHAIN_KINDS = [*LAYERS, "chains"]
MOVE_KINDS = {f"move-{name}": name for name in MOVES}
CASES_PER_PROGRAM = 25


def check_layouts(draw, seeds, is_guarded, sizes):
    layouts = list(map(draw, seeds))
    return [f"wrong: {x}" for x in wrong_layouts(layouts, mesh_of(sizes), is_guarded)]


def check_chains(draw, seeds, is_guarded):
    lines = []
    for chain in map(draw, seeds):
        if wrong := ShardedChain(chain, is_guarded).list_wrong_results():
            lines.append(f"wrong: {chain} ({', '.join(wrong)})")
    return lines


def check_programs(draw, seeds):
    lines = []
    for program in map(draw, seeds):
        if wrong := program.list_wrong_results():
            lines.append(f"wrong: {program} ({', '.join(wrong)})")
    return lines


def check_moves(draw, seeds, is_guarded, sizes):
    program = MoveProgram(list(map(draw, seeds)), mesh_of(sizes), is_guarded)
    return [f"wrong: {x}" for x in program.list_wrong_results()]


def describe_case(draw, seed):
    return str(draw(seed))


class Subprocess:
    """Calls functions in a forked process, which is replaced if it dies.

    The parent must not use JAX's backend, whose threads a fork would lose.
    """

    def __init__(self):
        self._pool = None

    def call(self, function, *args):
        self._pool = self._pool or ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
        try:
            return self._pool.submit(function, *args).result()
        except BrokenProcessPool:
            self.close()
            raise

    def close(self):
        if self._pool:
            self._pool.shutdown()
        self._pool = None


def find_faults(process, check, draw, seeds):
    """Returns a line for each case that is wrong, fails to compile or aborts the compiler."""
    try:
        return process.call(check, draw, seeds)
    except BrokenProcessPool:
        failure = "aborted: {}"
    except (jax.errors.JaxRuntimeError, ValueError) as error:  # from XLA, or from MLIR's verifier
        failure = f"not compiled: {{}} ({str(error).splitlines()[0]})"
    if len(seeds) == 1:
        return [failure.replace("{}", process.call(describe_case, draw, seeds[0]), 1)]
    halves = seeds[: len(seeds) // 2], seeds[len(seeds) // 2 :]
    return [line for half in halves for line in find_faults(process, check, draw, half)]


def list_searches(kinds, meshes, row_meshes, is_guarded):
    """Yields a title, the functions that check and draw cases, and the cases per program."""
    for kind in kinds:
        if kind in CHAIN_KINDS:
            check = functools.partial(check_chains, is_guarded=is_guarded)
            yield kind, check, functools.partial(draw_chain, kind), 1
        elif kind == "programs":
            yield kind, check_programs, draw_program, 1
        elif kind in MOVE_KINDS:
            for sizes in row_meshes:
                check = functools.partial(check_moves, is_guarded=is_guarded, sizes=sizes)
                draw = functools.partial(draw_case, MOVE_KINDS[kind], sizes)
                yield f"{kind} on {sizes}", check, draw, CASES_PER_PROGRAM
        else:
            for sizes in meshes:
                check = functools.partial(check_layouts, is_guarded=is_guarded, sizes=sizes)
                draw = functools.partial(draw_layout, kind, sizes)
                yield f"{kind} on {sizes}", check, draw, CASES_PER_PROGRAM


def parse_row_mesh(text):
    """Converts ``"8"`` or ``"2x8"`` to the sizes of ``seq`` and of ``model`` before it."""
    sizes = list(map(int, text.split("x")))
    return dict(zip(("model", "seq")[-len(sizes) :], sizes, strict=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    kinds = [*KINDS, *CHAIN_KINDS, *MOVE_KINDS, "programs"]
    parser.add_argument("--kinds", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--meshes", nargs="+", default=["2x2x2", "2x4", "2x2x2x2"])
    parser.add_argument("--shards", nargs="+", default=["2", "3", "4", "6", "8", "16", "2x8"])
    parser.add_argument("--seeds", default="0:100", help="FIRST:END, for each kind and mesh")
    parser.add_argument("--unguarded", action="store_true")
    options = parser.parse_args()
    meshes = [dict(zip("ABCD", map(int, x.split("x")), strict=False)) for x in options.meshes]
    row_meshes = list(map(parse_row_mesh, options.shards))
    seeds = range(*map(int, options.seeds.split(":")))

    mesh_sizes = [math.prod(sizes.values()) for sizes in meshes + row_meshes]
    jax.config.update("jax_num_cpu_devices", max(8, *mesh_sizes))
    jax.config.update("jax_disable_most_optimizations", True)

    process, num_faults = Subprocess(), 0
    searches = list_searches(options.kinds, meshes, row_meshes, not options.unguarded)
    for title, check, draw, step in searches:
        found = []
        for start in range(0, len(seeds), step):
            found += find_faults(process, check, draw, seeds[start : start + step])
        print(f"{title}: {len(found)} of {len(seeds)}", *found, sep="\n  ", flush=True)
        num_faults += len(found)
    process.close()
    return int(num_faults > 0)


if __name__ == "__main__":
    sys.exit(main())
