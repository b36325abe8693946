"""Format messages between peers and clients as lines of a transcript."""

from __future__ import annotations

from collections.abc import Sequence

from support.scripted_cluster import Held
from zmqraft import constants
from zmqraft.protocol import ABSENT, EntryBatch, LogEntry, Protocols, decode_json


def letter(peer_id: object) -> str:
    """Return the letter of a peer, or a dash for None."""
    return chr(ord("A") + int(str(peer_id)) - 1) if peer_id else "-"


def letters(ids: str) -> str:
    """Format `Peer.members` with letters."""
    return " ".join("".join(map(letter, group)) for group in ids.split())


def entry_text(entry: LogEntry) -> str:
    """Format the index, term and content of an entry."""
    what = f"{entry.index}:{entry.term}"
    if entry.is_config:
        value = decode_json(entry.data)
        lists = [value["old"], value["new"]] if isinstance(value, dict) else [value]
        return f"{what}({' '.join(''.join(letter(each) for each, _ in peers) for peers in lists)})"
    return what if entry.is_checkpoint else f"{what}({entry.data.decode()})"


def message_text(held: Held) -> str:
    """Format a message between peers."""
    return (_reply_text if held.is_reply else _request_text)(held.message_type, held.frames[1:])


def _request_text(message_type: bytes, frames: Sequence[bytes]) -> str:
    if message_type == constants.REQUEST_VOTE:
        _, _, _, term, index, last_term, is_pre_vote, *_ = Protocols.PRE_VOTE.decode_request(frames)
        return f"{'pre-vote?' if is_pre_vote else f'vote? term {term},'} last {index}:{last_term}"
    if message_type == constants.APPEND_ENTRIES:
        *_, term, index, prev_term, commit, entries = Protocols.APPEND_ENTRIES.decode_request(frames)
        what = " ".join(map(entry_text, EntryBatch.from_frames(index + 1, entries)))
        return f"append term {term}, previous {index}:{prev_term}, commit {commit}{', ' if what else ''}{what}"
    if message_type == constants.COMMIT_NOTICE:
        *_, term, commit = Protocols.COMMIT_NOTICE.decode_request(frames)
        return f"committed term {term}, {commit}"
    if message_type in (constants.INSTALL_SNAPSHOT, constants.EXTENDED_INSTALL_SNAPSHOT):
        _, _, _, term, index, last_term, *_ = Protocols.INSTALL_SNAPSHOT.decode_request(frames)
        return f"snapshot term {term}, {index}:{last_term}"
    return "transfer" if message_type == constants.TRANSFER_NOTICE else "ping"


def _reply_text(message_type: bytes, frames: Sequence[bytes]) -> str:
    if frames[0] == constants.REJECTED:
        return f"rejected: {frames[1].decode()}"
    if message_type == constants.PING:
        return "pong"
    if message_type == constants.REQUEST_VOTE:
        term, granted, would_grant = Protocols.PRE_VOTE.decode_response(frames)
        what = "vote" if would_grant is None else "pre-vote"
        return f"{what} {'granted' if granted or would_grant else 'refused'}, term {term}"
    if message_type == constants.APPEND_ENTRIES:
        term, success, conflict, _ = Protocols.APPEND_ENTRIES.decode_response(frames)
        hint = f", conflict at {conflict}" if conflict else ""
        return f"append {'ok' if success else 'refused'}, term {term}{hint}"
    term, *_ = Protocols.INSTALL_SNAPSHOT.decode_response(frames)
    return f"snapshot ok, term {term}"


def response_text(name: str, frames: Sequence[bytes]) -> str:
    """Format the reply to a client's request. ``name`` is "read at A", "change to AB", or the data of an update."""
    if name.startswith("read "):
        index, leader_id = Protocols.READ_INDEX.decode_response(frames)
        return f"refused, the leader is {letter(leader_id)}" if index is None else f"index {index}"
    protocol = Protocols.CONFIG_UPDATE if name.startswith("change ") else Protocols.REQUEST_UPDATE
    status, value, *_ = protocol.decode_response(frames)
    if status == constants.CONFIG_IN_PROGRESS:
        return "refused, another change is in progress"
    if not status:
        return f"refused, the leader is {letter(value)}"
    return "accepted" if value is ABSENT else f"done at {value}"
