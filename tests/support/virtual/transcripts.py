"""Runs scenarios written as text, and compares their output verbatim (tests/README.md, "Transcripts").

The format follows the interaction tests of etcd-io/raft. A block has one or more commands, the line ``----``, and the
output, up to an empty line. Lines that begin with # are comments. Peers are named by letters. These are the commands:

    peers N [extended] [prevote] [NAME=VALUE ...]
                                      create a cluster of N stopped peers. ``extended``: they have exchanged
                                      Capabilities. ``prevote``: elections begin with a pre-vote
    given A 1 1 2 [term 5]            before the start, give A a log with entries of these terms, and a current term
    start [A B ...]                   start these peers, or all; also after a crash
    add D AB                          create a non-member D with the peer list A, B
    crash A                           A loses what it has not synced, its messages and its connections
    rollback A                        restore the disk of the stopped peer A to its state after bootstrap
    timeout A                         fire the election timeout of A
    elapse A 70                       advance the clock of A by 70 ms
    deliver A->B [2] [keep] [reconnect]
                                      deliver the first (or second ...) message from A to B. ``keep``: leave a copy in
                                      the link. ``reconnect``: use a new connection
    drop A->B [all]                   drop the first message, or all
    settle [AB]                       deliver all messages, without showing them, until there are none left
    cut A|BC, heal                    separate these groups of peers; connect all peers again
    update A x                        a client sends an update to A. Its entry is shown as x
    change A ABD                      a client requests this membership from A
    read A                            a client sends ReadIndex to A
    compact A 3                       A replaces its entries up to 3 with a snapshot
    slow A, synced A                  make A sync in the background as leader; complete that sync
    state                             show the state of every peer
    COMMAND & COMMAND                 run both in the same loop iteration

Unknown commands are errors, and so is delivering or dropping a message that does not exist. After every command, the
invariants of `support.virtual.invariants` are checked.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from support.virtual.invariants import Invariants
from support.virtual.scripted_cluster import Held, ScriptedCluster
from support.virtual.virtual_cluster import SECRET, Peer
from zmqraft import constants
from zmqraft.protocol import ABSENT, EntryBatch, EntryType, LogEntry, Protocols, decode_json

_RULE = "----"


class TranscriptError(ValueError):
    """A transcript contains an unknown or impossible command."""


def rewritten(text: str) -> str:
    """Run the commands of a transcript. Return its text with the actual output."""
    script, blocks = Transcript(), []
    for block in re.split(r"\n\n+", text.strip("\n")):
        lines = block.split("\n")
        if all(line.startswith("#") for line in lines):
            blocks.append(block)
            continue
        if _RULE not in lines:
            raise TranscriptError(f"a block without {_RULE}: {block!r:.100}")
        head = lines[: lines.index(_RULE)]
        out = [line for command in head if not command.startswith("#") for line in script.run(command)]
        blocks.append("\n".join([*head, _RULE, *(out or ["nothing"])]))
    return "\n\n".join(blocks) + "\n"


def check(path: Path, *, rewrite: bool = False) -> None:
    """Raise AssertionError if the output of a transcript differs. With ``rewrite``, store the new output."""
    text = path.read_text(encoding="utf-8")
    found = rewritten(text)
    if rewrite:
        path.write_text(found, encoding="utf-8")
    else:
        assert found.split("\n") == text.split("\n")


class Transcript:
    """Run the commands of one transcript."""

    def __init__(self) -> None:
        self._cluster = ScriptedCluster(0)
        self._invariants = Invariants(self._cluster)
        self._out: list[str] = []
        self._shows_messages = True
        self._seen: dict[str, tuple[dict[str, str], list[LogEntry]]] = {}
        self._names: dict[bytes, str] = {}
        self._reply_counts: dict[bytes, int] = {}

    def run(self, line: str) -> list[str]:
        """Run a line of commands, and return the output."""
        self._out = []
        for command in line.split(" & "):
            name, *arguments = command.split()
            method: Callable[..., None] | None = getattr(self, f"_do_{name}", None)
            if method is None:
                raise TranscriptError(f"unknown command: {line}")
            try:
                method(*arguments)
            except (TypeError, KeyError, IndexError, ValueError) as error:
                raise TranscriptError(f"{line}: {error!r}") from error
        self._cluster.work()
        for peer in self._cluster.peers.values():
            self._out += self._changes(peer)
        self._show_client_replies()
        self._invariants.check_running()
        return self._out

    def _peer(self, name: str) -> Peer:
        return self._cluster.peers[str(ord(name) - ord("A") + 1)]

    def _ids(self, names: str) -> list[str]:
        return [self._peer(name).id for name in names]

    # --- commands ---------------------------------------------------------------------------------------------------

    def _do_peers(self, count: str, *options: str) -> None:
        settings = {name: int(value) for name, _, value in (each.partition("=") for each in options if "=" in each)}
        words = {each for each in options if "=" not in each}
        if not words <= {"extended", "prevote"}:
            raise ValueError(words)
        self._cluster = ScriptedCluster(
            int(count), extended="extended" in words, prevent_spiral_elections="prevote" in words, **settings
        )
        self._cluster.on_message = self._show_message
        self._cluster.around_iteration = self._show_iteration
        self._invariants = Invariants(self._cluster)

    def _do_given(self, name: str, *terms: str) -> None:
        values = [int(each) for each in terms if each != "term"]
        term = values.pop() if "term" in terms else max(values)
        # Entries with the same index and term must be equal.
        entries = [
            LogEntry(index, each, EntryType.STATE, b"%6d%6d" % (index, each), b"data")
            for index, each in enumerate(values, 1)
        ]
        self._peer(name).put_log(entries, term)

    def _do_start(self, *names: str) -> None:
        for peer_id in self._ids("".join(names)) or self._cluster.ids:
            self._cluster.start(peer_id)
            self._changes(self._cluster.peers[peer_id])

    def _do_add(self, name: str, configured: str) -> None:
        self._cluster.add(str(ord(name) - ord("A") + 1), self._ids(configured))

    def _do_crash(self, name: str) -> None:
        if self._peer(name).engine is None:
            raise ValueError("it is down")
        self._cluster.crash(self._peer(name).id)
        self._seen.pop(self._peer(name).id, None)

    def _do_rollback(self, name: str) -> None:
        peer = self._peer(name)
        if peer.engine is not None:
            raise ValueError("it is running")
        peer.roll_back()
        self._invariants.forget(peer.id)

    def _do_timeout(self, name: str) -> None:
        raft = self._peer(name).running.raft
        if raft.is_leader or raft.election_at == float("inf"):
            raise ValueError("it has no election timeout")
        self._cluster.elapse(self._peer(name), raft.election_at)

    def _do_elapse(self, name: str, milliseconds: str) -> None:
        peer = self._peer(name)
        self._cluster.elapse(peer, self._cluster.clocks[peer.id] + int(milliseconds) / 1000)

    def _link(self, name: str) -> list[Held]:
        source, arrow, target = name.partition("->")
        link = self._cluster.links.get((self._peer(source).id, self._peer(target).id))
        if not arrow or not link:
            raise ValueError("there is no message")
        return link

    def _do_deliver(self, name: str, *options: str) -> None:
        link = self._link(name)
        numbers = [int(each) for each in options if each not in ("keep", "reconnect")]
        position = numbers[0] - 1 if numbers else 0
        held = link[position] if "keep" in options else link.pop(position)
        if self._cluster.is_stale(held):
            self._print(f"{name}: lost, {letter(held.target)} has another connection")
        self._cluster.hand_over(held, identity=b"reconnect" if "reconnect" in options else None)

    def _do_drop(self, name: str, *options: str) -> None:
        link = self._link(name)
        if options not in ((), ("all",)):
            raise ValueError(options)
        del link[: None if options else 1]

    def _do_settle(self, names: str = "") -> None:
        ids = self._ids(names) or self._cluster.ids
        self._shows_messages = False
        self._cluster.work()
        while pairs := [pair for pair, link in self._cluster.links.items() if link and set(pair) <= set(ids)]:
            self._cluster.hand_over(self._cluster.links[pairs[0]].pop(0))
            self._cluster.work()
        self._shows_messages = True

    def _do_cut(self, groups: str) -> None:
        self._cluster.cut_off(*(self._ids(group) for group in groups.split("|")))

    def _do_heal(self) -> None:
        self._cluster.heal()

    def _do_update(self, name: str, data: str) -> None:
        with self._cluster.clock_of(self._peer(name)):
            self._names[self._cluster.update(self._peer(name).id, data.encode())] = data

    def _do_change(self, name: str, members: str) -> None:
        with self._cluster.clock_of(self._peer(name)):
            self._names[self._cluster.request_change(self._peer(name).id, self._ids(members))] = f"change to {members}"

    def _do_read(self, name: str) -> None:
        message_id = b"read %d" % len(self._names)
        self._names[message_id] = f"read at {name}"
        with self._cluster.clock_of(self._peer(name)):
            frames = Protocols.READ_INDEX.encode_request(constants.READ_INDEX, SECRET)
            self._cluster.request(self._peer(name).id, message_id, frames)

    def _do_compact(self, name: str, index: str) -> None:
        self._peer(name).compact(int(index))
        self._print(f"{name}: snapshot of {index}")
        self._seen.pop(self._peer(name).id)
        self._changes(self._peer(name))

    def _do_slow(self, name: str) -> None:
        self._cluster.slow.add(self._peer(name).id)

    def _do_synced(self, name: str) -> None:
        self._cluster.finish_sync(self._peer(name))

    def _do_state(self) -> None:
        for peer in self._cluster.peers.values():
            state = [f"{name} {value}" for name, value in self._state(peer).items() if value]
            log = " ".join(f"{entry.index}:{entry.term}" for entry in self._entries(peer))
            self._print(f"{letter(peer.id)}: {', '.join([*state, f'log {log}' if log else 'no log'])}")

    # --- output -----------------------------------------------------------------------------------------------------

    def _print(self, line: str) -> None:
        self._out.append(line)

    def _show_iteration(self, peer: Peer, iterate: Callable[[], None]) -> None:
        """Run an iteration, and show the peer's state changes before the messages that it sends."""
        position = len(self._out)
        iterate()
        self._out[position:position] = self._changes(peer)
        self._show_client_replies()

    @staticmethod
    def _entries(peer: Peer) -> list[LogEntry]:
        log = peer.log
        return list(log.read(log.first_index, log.last_index, 1 << 30)) if log.last_index >= log.first_index else []

    @staticmethod
    def _state(peer: Peer) -> dict[str, str]:
        if peer.engine is None:
            return {"is": "stopped" if peer.failure is not None else "down"}
        raft = peer.engine.raft
        return {
            "is": f"{raft.role.value} in term {raft.current_term}",
            "vote for": letter(raft.voted_for).strip("-"),
            "commit": str(raft.commit_index or ""),
            "snapshot": str(peer.log.snapshot.index or ""),
            "match": " ".join(f"{letter(each)}{of.match}" for each, of in sorted(raft.progress.items()) if of.match),
            "members": letters(peer.members),
        }

    def _changes(self, peer: Peer) -> list[str]:
        """Describe the changes of a peer's state since the last call."""
        name, state, entries = letter(peer.id), self._state(peer), self._entries(peer)
        known, before = self._seen.get(peer.id, (state, entries))
        self._seen[peer.id] = (state, entries)
        if peer.engine is None:
            return [f"{name}: stops: {peer.failure}"] if state != known and peer.failure is not None else []
        changes = [f"{what} {value}" for what, value in state.items() if value and value != known.get(what)]
        kept = sum(1 for now, then in zip(entries, before, strict=False) if now == then)
        if kept < len(before):
            changes.append(f"truncates its log to {before[0].index + kept - 1}")
        if kept < len(entries):
            changes.append("appends " + " ".join(map(entry_text, entries[kept:])))
        return [f"{name}: {', '.join(changes)}"] if changes else []

    def _show_client_replies(self) -> None:
        for request_id, replies in self._cluster.client_replies.items():
            for frames in replies[self._reply_counts.get(request_id, 0) :]:
                if request_id in self._names:
                    self._print(f"client: {self._names[request_id]}: {response_text(self._names[request_id], frames)}")
            self._reply_counts[request_id] = len(replies)

    def _show_message(self, held: Held, is_lost: bool) -> None:
        if self._shows_messages:
            lost = " (lost)" if is_lost else ""
            self._print(f"  {letter(held.source)}->{letter(held.target)} {message_text(held)}{lost}")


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
    if held.request is None:
        return _request_text(held.message_type, held.frames[1:])
    return _reply_text(held.message_type, held.frames[1:], held.request[1:])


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


def _reply_text(message_type: bytes, frames: Sequence[bytes], request: Sequence[bytes]) -> str:
    if frames[0] == constants.REJECTED:
        return f"rejected: {frames[1].decode()}"
    if message_type == constants.PING:
        return "pong"
    if message_type == constants.REQUEST_VOTE:
        term, granted, would_grant = Protocols.PRE_VOTE.decode_response(frames)
        *_, is_pre_vote, _, _ = Protocols.PRE_VOTE.decode_request(request)
        what = "pre-vote" if is_pre_vote else "vote"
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
