"""Keras on JAX with its defaults, but like the others without shuffling. It saves nothing."""

import os

from benchmarks.whole_fit import problem


def main() -> None:
    os.environ["KERAS_BACKEND"] = "jax"
    import keras

    (x, y), validation = problem.rows()
    hidden = [keras.layers.Dense(problem.WIDTH, "relu") for _ in range(problem.LAYERS)]
    head = keras.layers.Dense(problem.CLASSES)
    model = keras.Sequential([keras.Input((problem.FEATURES,)), *hidden, head])
    model.compile(
        keras.optimizers.Adam(problem.LEARNING_RATE),
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    log = model.fit(x, y, problem.BATCH, problem.EPOCHS, validation_data=validation, shuffle=False)
    print(log.history["val_accuracy"][-1])


if __name__ == "__main__":
    main()
