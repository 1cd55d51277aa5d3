"""The processor time of the public interfaces, each as a multiple of that of a peer."""
