"""The benchmarks. Without this file, the package of the same name in Opacus would hide them."""
