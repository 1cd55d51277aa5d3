"""``Trainer.fit`` with its defaults: it also writes a checkpoint, a log and a picture."""

import optax

import jdml
from benchmarks.whole_fit import problem
from benchmarks.whole_fit.model import MLP, loss_fn


def main() -> None:
    batches, validation = map(problem.in_batches, problem.rows())
    trainer = jdml.Trainer(MLP, loss_fn, optax.adam(problem.LEARNING_RATE), batches[0])
    result = trainer.fit(batches, "run", problem.EPOCHS * len(batches), validation=validation)
    print(result.rows[-1]["val_accuracy"])


if __name__ == "__main__":
    main()
