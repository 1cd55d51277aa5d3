"""The estimated step time beside step times that NVIDIA has published."""
