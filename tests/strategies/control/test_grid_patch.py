"""The one patch of a user's grid."""

import pytest

from flwr_gossip.strategies.control.grid import Hooks, channel_of, intercepting, using


class Grid:
    num_nodes = 3  # as a grid without a SuperLink, it gets its messages unread
    is_closed = False

    def get_node_ids(self):
        return [1, 2, 3]

    def push_messages(self, messages):
        return list(messages)

    def close(self):
        self.is_closed = True


def test_a_grid_without_hooks_or_layers_is_not_touched():
    grid = Grid()
    with using(grid):
        assert channel_of(grid).get_node_ids() == [1, 2, 3]
        assert vars(grid) == {}


def test_hooks_apply_to_the_projects_calls_only_and_end_with_their_blocks():
    grid = Grid()
    with intercepting(grid, Hooks(messages=lambda messages: [one.upper() for one in messages])):
        with intercepting(grid, Hooks(node_ids=lambda ids: ids[:1])):
            assert (grid.get_node_ids(), channel_of(grid).get_node_ids()) == ([1], [1, 2, 3])
        assert (grid.push_messages("a"), channel_of(grid).push_messages("a")) == (["A"], ["a"])
        assert grid.get_node_ids() == [1, 2, 3]
    assert vars(grid) == {}


def test_the_projects_own_patches_stay_whether_they_come_before_or_during_a_run():
    grid = Grid()
    grid.push_messages = own = lambda messages: ["own"]
    with intercepting(grid, Hooks(node_ids=lambda ids: [])):
        assert grid.push_messages("a") == ["own"]
        ours = grid.get_node_ids
        grid.get_node_ids = lambda: [0, *ours()]
    assert (grid.push_messages, grid.get_node_ids()) == (own, [0, 1, 2, 3])


def test_a_grid_is_closed_although_a_hook_fails():
    grid = Grid()
    with intercepting(grid, Hooks(before_close=lambda: 1 / 0)), pytest.raises(ZeroDivisionError):
        grid.close()
    assert vars(grid) == {"is_closed": True}
