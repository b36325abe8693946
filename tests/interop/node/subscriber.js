// Runs a subscriber: node subscriber.js cluster|peer OPTIONS URL... Each entry or chunk of a snapshot is an event.
'use strict';

const raft = require('zmq-raft');
const {describeItem, serve, send, toBytes} = require('./lines');

const [, , kind, options, ...urls] = process.argv;
const {lastIndex, ...settings} = JSON.parse(options);

let stream;
if (kind === 'cluster') {
  stream = new raft.client.ZmqRaftSubscriber(urls, {...settings, lastIndex});
} else {
  const peer = new raft.client.ZmqRaftPeerSub(urls[0], settings);
  peer.on('error', (error) => send({event: 'error', message: String(error)}));
  stream = peer.foreverEntriesStream(lastIndex);
}
stream
  .on('data', (item) => send({event: 'item', item: describeItem(item)}))
  .on('error', (error) => send({event: 'error', message: String(error)}))
  .on('end', () => send({event: 'end'}));

serve({
  // Send an update through the writing side of the stream.
  write: ({id, data}) => new Promise((resolve, reject) => {
    const request = new raft.common.LogEntry.UpdateRequest(toBytes(data), id);
    stream.write(request, (error) => error ? reject(error) : resolve());
  }),
});
