"""Special handling of stacked layers: updates in the backward pass, and pipeline stacks."""
