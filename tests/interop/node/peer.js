// Runs a peer: node peer.js CONFIG ID. CONFIG is a JSON file for `zmqraft run`. A peer that is not in its list of peers
// joins them, and needs `router.bind` and `broadcast.url`.
'use strict';

const fs = require('fs');
const raft = require('zmq-raft');
const {send, serve} = require('./lines');

const [, , file, id] = process.argv;
const section = JSON.parse(fs.readFileSync(file, 'utf8')).raft;
const member = section.peers.find((peer) => peer.id === id);

let closing = false;

const fail = (error) => {
  // zmq-raft may raise an error about its own socket if it is closed while it handles a message.
  if (closing) process.exit(0);
  send({event: 'failed', message: error.stack});
  process.exitCode = 1;
  process.exit();
};

raft.server.builder.build({
  ...section,
  id,
  broadcast: member ? {...section.broadcast, url: member.pub} : section.broadcast,
  webmonitor: section.webmonitor || {enable: false},
  listeners: {
    error: fail,
    state: (state, term) => send({event: 'state', state: state.description, term}),
    config: null,
    close: null,
  },
}).then((peer) => {
  serve({}, () => {
    closing = true;
    peer.close().then(() => process.exit(0), fail);
  });
  send({event: 'ready', url: peer.url});
}, fail);
