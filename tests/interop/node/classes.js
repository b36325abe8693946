// Lists the public classes of zmq-raft, with their methods and properties.
'use strict';

const {EventEmitter} = require('events');
const raft = require('zmq-raft');
const {serve} = require('./lines');

const isObject = (value) => value !== null && typeof value === 'object';
const isClass = (value) => typeof value === 'function' && /^[A-Z]/.test(value.name);
const isOwn = (name) => !name.startsWith('_') && !(name in EventEmitter.prototype);

// Return the members of each class below an object, by path.
const classesIn = (object, path = []) => Object.getOwnPropertyNames(object).reduce((found, name) => {
  const value = object[name];
  const here = [...path, name];
  if (isClass(value)) found[here.join('.')] = Object.getOwnPropertyNames(value.prototype).filter(isOwn);
  else if (isObject(value) && path.length < 2) Object.assign(found, classesIn(value, here));
  return found;
}, {});

serve({classes: () => classesIn(raft)});
