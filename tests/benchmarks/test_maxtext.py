"""The roofline's sum, on a program whose kernels can be counted by hand."""

import pytest

from benchmarks.maxtext.roofline import kernels

TEXT = """HloModule m, is_scheduled=true

%take (stack: f32[5,64,64], at: s32[]) -> bf16[64,64] {
  %stack = f32[5,64,64] parameter(0)
  %at = s32[] parameter(1)
  %slice = f32[1,64,64] dynamic-slice(%stack, %at, %at, %at), dynamic_slice_sizes={1,64,64}
  %flat = f32[64,64] bitcast(%slice)
  ROOT %narrow = bf16[64,64] convert(%flat)
}

%body (carry: (s32[], f32[5,64,64], bf16[8,64])) -> (s32[], f32[5,64,64], bf16[8,64]) {
  %carry = (s32[], f32[5,64,64], bf16[8,64]) parameter(0)
  %i = s32[] get-tuple-element(%carry), index=0
  %all = f32[5,64,64] get-tuple-element(%carry), index=1
  %x = bf16[8,64] get-tuple-element(%carry), index=2
  %kernel = bf16[64,64] fusion(%all, %i), kind=kLoop, calls=%take
  %y = bf16[8,64] dot(%x, %kernel), lhs_contracting_dims={1}, rhs_contracting_dims={0}
  %sum = bf16[8,64] all-reduce(%y), replica_groups={}
  ROOT %next = (s32[], f32[5,64,64], bf16[8,64]) tuple(%i, %all, %sum)
}

ENTRY %main (start: (s32[], f32[5,64,64], bf16[8,64])) -> (s32[], f32[5,64,64], bf16[8,64]) {
  %start = (s32[], f32[5,64,64], bf16[8,64]) parameter(0)
  ROOT %loop = (s32[], f32[5,64,64], bf16[8,64]) while(%start), condition=%c, body=%body, LENGTH
}
"""


def test_each_kernel_counts_its_products_or_its_bytes_in_every_turn():
    take, product = kernels(TEXT.replace("LENGTH", 'backend_config={"known_trip_count":{"n":"5"}}'))
    # One kernel of the stack is read in float32 and written in bfloat16; the index has 4 bytes.
    assert take[1:] == (5, 0, 5 * (64 * 64 * (4 + 2) + 4))
    assert product[1:] == (5, 5 * 2 * 8 * 64 * 64, 5 * 2 * (2 * 8 * 64 + 64 * 64))
    assert product.seconds(peak=1, bandwidth=1) == product.flops
    assert product.seconds(peak=100, bandwidth=1) == product.moved


def test_a_loop_of_unknown_length_has_no_bound():
    with pytest.raises(ValueError, match="loop"):
        kernels(TEXT.replace(", LENGTH", ""))
