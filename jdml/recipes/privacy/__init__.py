"""``--privacy.epsilon``: document-level DP-SGD for ``jdml train`` and ``jdml finetune``.

``options`` rejects settings that the guarantee does not cover, ``extension`` makes a job private,
``documents`` draws the Poisson samples, and ``statement`` describes the guarantee.
``jdml.train.privacy.budget`` counts the steps.
"""
