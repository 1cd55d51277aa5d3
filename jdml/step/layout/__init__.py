"""Describes a step on a mesh: the roles of its arguments, their shardings, its planned losses."""
