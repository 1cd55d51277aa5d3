"""ResNet-18 (He et al., 2015) in plain Flax, and how PyTorch names its weights."""

import jax
from flax import nnx

WIDTHS = (64, 128, 256, 512)

FROM_TORCH = {
    r"^layer(\d)": r"stages.\1",
    r"downsample\.0": "conv3",
    r"downsample\.1": "bn3",
    r"(bn\d)\.weight": r"\1.scale",
    "weight": "kernel",
    "running_": "",
    r"\.": "/",
}


def conv_and_norm(
    inputs: int, outputs: int, size: int, stride: int, rngs: nnx.Rngs
) -> tuple[nnx.Conv, nnx.BatchNorm]:
    # With a stride, Flax's "SAME" would pad otherwise than PyTorch does.
    conv = nnx.Conv(
        inputs, outputs, (size, size), stride, padding=size // 2, use_bias=False, rngs=rngs
    )
    return conv, nnx.BatchNorm(outputs, momentum=0.9, rngs=rngs)


class Block(nnx.Module):
    def __init__(self, inputs: int, outputs: int, rngs: nnx.Rngs) -> None:
        self.stride = outputs // inputs
        self.conv1, self.bn1 = conv_and_norm(inputs, outputs, 3, self.stride, rngs)
        self.conv2, self.bn2 = conv_and_norm(outputs, outputs, 3, 1, rngs)
        if self.stride > 1:
            self.conv3, self.bn3 = conv_and_norm(inputs, outputs, 1, self.stride, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        shortcut = self.bn3(self.conv3(x)) if self.stride > 1 else x
        x = nnx.relu(self.bn1(self.conv1(x)))
        return nnx.relu(self.bn2(self.conv2(x)) + shortcut)


class ResNet(nnx.Module):
    """From images ``[batch, height, width, 3]`` to logits."""

    def __init__(self, num_classes: int = 10, seed: int = 0) -> None:
        rngs, inputs = nnx.Rngs(seed), WIDTHS[0]
        self.conv1, self.bn1 = conv_and_norm(3, inputs, 7, 2, rngs)
        self.stages = nnx.Dict()
        for number, width in enumerate(WIDTHS, 1):
            blocks = Block(inputs, width, rngs), Block(width, width, rngs)
            self.stages[str(number)], inputs = nnx.List(blocks), width
        self.fc = nnx.Linear(inputs, num_classes, rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = nnx.relu(self.bn1(self.conv1(images)))
        x = nnx.max_pool(x, (3, 3), (2, 2), ((1, 1), (1, 1)))
        for number in sorted(self.stages):
            for block in self.stages[number]:
                x = block(x)
        return self.fc(x.mean((1, 2)))
