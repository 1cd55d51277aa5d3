"""The solvers of linear models, compared with scikit-learn, liblinear and dask-glm."""
