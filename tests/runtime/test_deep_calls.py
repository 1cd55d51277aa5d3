import resource

from jdml.runtime.deep_calls import with_stack_room


def test_no_depth_of_the_stack_makes_each_call_allocate():
    def descend(depth):
        if depth:
            for _ in range(100):
                descend(0)
            descend(depth - 1)

    @with_stack_room
    def count_page_faults():
        descend(800)  # This touches the pages of the chunk.
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        descend(800)
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

    # Without the room there are 100 for each of about five chunks. Other threads may add some.
    assert min(count_page_faults() for _ in range(3)) < 100
