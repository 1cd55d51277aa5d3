"""Steps that treat the layers of a stack one by one: in the backward pass, or on their stages."""
