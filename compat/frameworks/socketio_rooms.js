'use strict';
// Tests Socket.IO's Redis adapters: a broadcast from one Socket.IO server must reach the clients of all
// Socket.IO servers, and a message to a room must reach that room's members.
//
// With the argument `listen`, this script is a listener: it runs a Socket.IO server and one client, and
// records the messages that the client receives. Without that argument, the script sends messages. With the
// argument `streams`, it uses the streams adapter instead of the pub/sub adapter.

const { createServer } = require('http');
const { Redis } = require('ioredis');
const { Server } = require('socket.io');
const { io: connect } = require('socket.io-client');
const { createAdapter } = require('@socket.io/redis-adapter');
const { createAdapter: createStreamsAdapter } = require('@socket.io/redis-streams-adapter');
const job = require('./job.js');

const isStreams = process.argv.includes('streams');

/**
 * Creates a Socket.IO server that communicates with the other Socket.IO servers through Gyre or Redis. `http`
 * is the HTTP server to attach to. A process that only sends messages omits it.
 */
async function createSocketIoServer(http) {
  const client = new Redis(job.server);
  client.on('error', (error) => console.log(`client: ${error}`));
  if (isStreams) return new Server(http, { adapter: createStreamsAdapter(client) });
  const subscriber = client.duplicate();
  subscriber.on('error', (error) => console.log(`subscriber: ${error}`));
  const io = new Server(http, { adapter: createAdapter(client, subscriber) });
  // Replies arrive in order, so once this subscription is confirmed, the adapter's earlier subscriptions are
  // active too.
  await subscriber.subscribe('barrier');
  return io;
}

async function listen() {
  const http = createServer();
  const io = await createSocketIoServer(http);
  io.on('connection', (socket) => {
    socket.join(`room ${job.processIndex}`);
    socket.emit('joined');
  });
  await new Promise((done) => http.listen(0, '127.0.0.1', done));
  const client = connect(`http://127.0.0.1:${http.address().port}`);
  client.on('joined', () => job.record('ready'));
  client.on('all', (number) => job.record(`all ${job.processIndex}: ${number}`));
  client.on('room', (number) => job.record(`room: ${number}`));
}

async function send() {
  const io = await createSocketIoServer();
  if (!isStreams) {
    // Wait until the adapter counts all Socket.IO servers: one for each listener, and this sender's own.
    // There are as many listeners as senders.
    while ((await io.of('/').adapter.serverCount()) < job.senderCount + 1) await job.sleep(50);
  }
  for await (const number of job.assignedJobNumbers()) {
    io.emit('all', number);
    io.to(`room ${number % job.senderCount}`).emit('room', number);
    await job.sleep(1);
  }
  // Socket.IO does not report when a message has been sent, so allow time for the last one before exiting.
  await job.sleep(1_000);
}

if (process.argv.includes('listen')) listen();
else job.run(send);
