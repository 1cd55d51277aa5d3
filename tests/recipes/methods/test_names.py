"""Names of runs, their baselines, and the options that a checkpoint records."""

from jdml.recipes.methods import MethodOptions, exact, method_identity, run_name
from jdml.recipes.methods.table import CODECS, METHODS


def test_runs_have_names_of_their_own():
    assert run_name(MethodOptions()) == "int8-256-ef"
    assert run_name(MethodOptions(codec="power_sgd", codec_rank=2)) == "power_sgd-2"
    assert run_name(MethodOptions(codec="none")) == "exact"
    assert run_name(MethodOptions(method="local", every=5, codec="int4")) == "local-5-int4-ef"
    runs = [MethodOptions(codec=name) for name in CODECS if name != "int8"]
    runs += [MethodOptions(method=name, optimizer=m.optimizers[0]) for name, m in METHODS.items()]
    assert len({run_name(options) for options in runs}) == len(runs)


def test_a_codec_that_is_given_replaces_that_of_the_method():
    assert run_name(MethodOptions(method="one-bit-adam")) == "one-bit-adam-one_bit-ef"
    assert run_name(MethodOptions(method="one-bit-adam", codec="int8")).endswith("int8-256-ef")
    assert method_identity(MethodOptions()) == method_identity(MethodOptions(codec="int8"))


def test_methods_share_a_baseline_with_the_same_optimiser():
    diloco = MethodOptions(method="diloco", every=5, outer_rate=1.0, block=64, optimizer="muon")
    assert exact(diloco) == MethodOptions(codec="none", optimizer="muon")


def test_the_baseline_of_a_codec_records_its_settings():
    identity = method_identity(exact(MethodOptions(codec="int4", block=64, topology="ring")))
    assert (identity["codec"], identity["block"], identity["topology"]) == ("none", 64, "ring")


def test_only_the_residual_policy_may_change_when_a_run_resumes():
    identity = method_identity(MethodOptions())
    assert method_identity(MethodOptions(residual="reset")) == identity
    assert set(vars(MethodOptions())) - set(identity) == {"residual"}
    assert identity["schedule"]["peak"] == 4e-3
