"""The size of the messages in which a peer sends a model."""

from itertools import cycle, islice
from unittest.mock import Mock

from flwr_gossip.server_free.peers.client.redial import PeerChannel
from flwr_gossip.server_free.peers.server.network_service import MAX_CHUNKS, ChunkBatcher


def sizes(times):
    batcher, found = ChunkBatcher(), []
    for seconds in times:
        batcher.record_send(seconds)
        found.append(batcher.chunks)
    return found


def test_a_slow_line_behind_a_large_buffer_gets_single_chunks():
    # The socket takes 4 MiB at once, and then 1 MiB every ten seconds.
    times = [0.001] * 16 + list(islice(cycle([10.0, 0.001, 0.001, 0.001]), 100))
    assert set(sizes(times)) == {1}


def test_a_fast_line_gets_large_messages_until_one_is_slow():
    assert sizes([0.001] * 20 + [0.6])[-2:] == [MAX_CHUNKS, 1]


def test_a_connection_that_was_fast_begins_with_large_messages_but_must_prove_it_again():
    batcher = ChunkBatcher(was_fast=True)
    batcher.record_send(0.001)  # into the socket's buffer
    assert (batcher.chunks, batcher.is_fast) == (MAX_CHUNKS, False)
    for seconds in (10.0, 0.001, 0.001):
        batcher.record_send(seconds)
        assert (batcher.chunks, batcher.is_fast) == (1, False)


def test_the_reader_tells_a_fast_connection_from_a_transfer_of_a_few_chunks():
    connection, found = PeerChannel(Mock()), []
    for nbytes, seconds in [(1000, 0.0), (2**20, 0.01), (1000, 9.0), (2**20, 1.0)]:
        connection.time_transfer(nbytes, seconds)
        found.append(connection.fast_until > 0)
    assert found == [False, True, True, False]
