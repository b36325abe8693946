"""The session's ``apply`` when the leadership moves from zmqraft to zmq-raft."""

from __future__ import annotations

from support.session_driver import Driver, Sink
from zmqraft.client.session.calls import ApplyRequest
from zmqraft.constants import APPLY, REQUEST_UPDATE
from zmqraft.errors import ResultForgottenError
from zmqraft.protocol import new_request_id


def test_sent_apply_is_committed_by_zmq_raft_leader() -> None:
    """NotSupportedError would claim that nothing was appended, which nobody knows."""
    driver = Driver.following()
    request = ApplyRequest(new_request_id(), b"data")
    request.sink = sink = Sink()
    driver.start(request)
    driver.cluster_info(driver.read_one(b"^"), "1", is_leader=True, cluster_id="cluster")
    sent = driver.read_one(APPLY)
    driver.not_leader(sent, "2")
    # The reply of zmq-raft has no cluster id.
    driver.find_leader("2")
    update = driver.read_one(REQUEST_UPDATE)
    assert (update.id, update.arguments) == (sent.id, (b"data",))
    assert sink.pending
    driver.committed(update, 7)
    assert isinstance(sink.result, ResultForgottenError)
    assert (sink.result.index, sink.result.request_id) == (7, sent.id)
