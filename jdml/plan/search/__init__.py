"""The searches for a mesh and for a step that fits; they take the cost model as an argument."""
