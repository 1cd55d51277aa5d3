"""What ``jdml launch`` leaves out of its processes' output."""

from jdml.runtime.log_filter import without_noise

EXPECTED = "Expected number of connected peer ranks is : "


def test_only_known_lines_are_dropped_also_if_threads_have_mixed_them():
    noise = [
        f"[Gloo] Rank 1 is connected to 1 peer ranks. {EXPECTED}1\n",
        f"[Gloo] Rank [Gloo] Rank 01 is connected to  is connected to 33 peer ranks. {EXPECTED}\n",
        f" peer ranks. {EXPECTED}33\n",
        "W1231 05:50:01.123456   77 preemption_notifier.cc:89] SIGTERM caught at 2026-12-31\n",
    ]
    others = ["3\n", "\n", "[Gloo] Rank 1 has lost its connection\n", "7\n"]
    assert list(without_noise(noise + others)) == others
