// Exchanges JSON lines with the tests. The reply to {call, op, ...} is {call, value} or {call, error: {name, message}}.
// Events are {event, ...}. Bytes are base64, and request ids 24 hex digits. The script exits when stdin closes.
'use strict';

const readline = require('readline');
const {common: {LogEntry, SnapshotChunk}, utils: {id: {genIdent}}} = require('zmq-raft');

const send = (object) => process.stdout.write(JSON.stringify(object) + '\n');

exports.send = send;

exports.serve = (operations, end = () => process.exit(0)) => {
  readline.createInterface({input: process.stdin}).on('line', async (line) => {
    const {call, op, ...parameters} = JSON.parse(line);
    try {
      send({call, value: await operations[op](parameters)});
    } catch (error) {
      send({call, error: {name: error.name, message: error.message}});
    }
  }).on('close', end);
};

const fromBytes = (buffer) => Buffer.from(buffer).toString('base64');

exports.toBytes = (text) => Buffer.from(text, 'base64');

exports.fromBytes = fromBytes;

// Encode a log entry. zmq-raft itself reads the fields.
const {readTypeOf, readTermOf, readRequestIdOf, readDataOf} = LogEntry.readers;

const describeEntry = (entry, index) => ({
  index,
  term: readTermOf(entry),
  type: readTypeOf(entry),
  id: readRequestIdOf(entry, 'hex'),
  data: fromBytes(readDataOf(entry)),
});

exports.describeEntry = describeEntry;

// Encode an item of a stream: an entry, or a chunk of the snapshot that replaces earlier entries.
exports.describeItem = (item) => SnapshotChunk.isSnapshotChunk(item)
  ? {
    index: item.logIndex,
    term: item.logTerm,
    offset: item.snapshotByteOffset,
    size: item.snapshotTotalLength,
    chunk: fromBytes(item),
  }
  : describeEntry(item, item.logIndex);

exports.newRequestId = () => genIdent();
