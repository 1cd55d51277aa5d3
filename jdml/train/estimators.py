"""Only pickles import this module. The estimators are in ``jdml.estimators``."""

from jdml.migrations.estimators import register_pickled_modules

register_pickled_modules()
